"""Private runs on nodes resume with new noise, and are charged for the round that they repeat."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import ConfigRecord, RecordDict
from safetensors.torch import load_file

from fedlocal import load_ledger, read_rows
from fedlocal.builders.run import build
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.protocol.records import RESTART_SEED, read_restart_seed
from fedlocal.flower.server_app import app as server_app
from fedlocal.migrations.rules import RULES
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.callbacks import MetricsFile
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from tests.released.stored import PRIVATE_LENGTH, PRIVATE_ON_NODES, PRIVATE_RUNS
from tests.support.flower.site_files import COMMON, machines  # noqa: F401 - fixture
from tests.support.gpu_fixtures import engine_in_process  # noqa: F401 - fixture
from tests.support.released import find_stored
from tests.support.rounds.private_runs import STORED, is_epsilon_of

pytestmark = pytest.mark.extended


def serve(overrides: str, nodes: Any = None) -> dict[str, Any]:
    """Run the ServerApp in the folder `run`, and return its summary."""
    config: Any = {"overrides": overrides, "folder": "run", "nodes": "run/checkpoint/nodes"}
    run_in_process(server_app, client_app, len(nodes or "12"), config, nodes)
    return json.loads(Path("run/summary.json").read_text())


@pytest.fixture
def kill(here, monkeypatch):
    """Serve a run until its nodes have computed a round, and store nothing of that round."""
    monkeypatch.chdir(here)
    write = MetricsFile.on_round

    def kill_in(number: int, *arguments: Any) -> None:
        def on_round(self, run) -> None:
            if run.round == number:
                raise SystemExit(137)
            write(self, run)

        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(MetricsFile, "on_round", on_round)
            serve(*arguments)

    return kill_in


def charges(summary: dict[str, Any]) -> list[tuple[int, int]]:
    return [(one["after_round"], one["charged_until"]) for one in summary["privacy"]["restarts"]]


def check_stored_run(summary: dict[str, Any]) -> None:
    """Compare the resumed run with one in this process, and with dp-accounting."""
    assert (summary["round"], charges(summary)) == (16, [(6, 7)])
    sim = build(
        compose(PRIVATE_ON_NODES.replace("=flower", "=vmapped privacy.seed=0")).cfg
    ).simulation
    losses = [row["train_loss"] for row in read_rows(Path("run"))]
    assert "rounds 1 to 6 had no secret key" in summary["privacy"]["caveat"]
    first = run_to_completion(replace(sim, rounds=7), initial_progress(sim))
    assert losses[:6] == pytest.approx([row["train_loss"] for row in first.history[:6]], rel=1e-9)
    assert losses[6] != pytest.approx(first.history[6]["train_loss"], rel=1e-4)
    steps = [0] * 6
    for record in [*first.records, *load_ledger(Path("run/ledger.npz")).records[6:]]:
        for client, count in zip(record.clients, record.steps, strict=True):
            steps[client] += int(count)
    each = zip(steps, sim.clients.sizes, strict=True)
    costs = [is_epsilon_of(2, count, 8 / size) for count, size in each]
    assert summary["epsilon"] == max(costs, key=lambda cost: cost.expected)


@pytest.mark.usefixtures("engine_in_process")
def test_nodes_of_an_earlier_release_draw_new_batches_and_noise(cli, monkeypatch):
    shutil.copytree(STORED / "nodes", "run")
    command = *PRIVATE_ON_NODES.split(), "hydra.run.dir=run"
    refusal = cli(*command)
    assert refusal.code == 2 and "top-k" in refusal.err and "add the epsilons" in refusal.err
    # Without that rule, the run continues from the stored states of its nodes.
    monkeypatch.delitem(RULES, "topk_ties")
    outcome = cli(*command)
    assert outcome.code == 0, outcome.err
    check_stored_run(json.loads(Path("run/summary.json").read_text()))


@pytest.mark.slow  # the test above has it without Ray
@pytest.mark.integration
def test_a_run_of_an_earlier_release_resumes_on_the_engine(cli):
    shutil.copytree(find_stored("8fb1f4b/folders/private/nodes"), "run")
    outcome = cli(*PRIVATE_ON_NODES.split(), "hydra.run.dir=run")
    assert outcome.code == 0, outcome.err
    assert "epsilon counts 1 round after round 6 as computed twice" in outcome.out
    check_stored_run(json.loads(Path("run/summary.json").read_text()))


def test_an_earlier_release_without_a_checkpoint_is_charged_for_its_rows(kill):
    shutil.copytree(STORED / "early", "run")
    summary = serve(f"{PRIVATE_LENGTH} {PRIVATE_RUNS['early']}")
    assert charges(summary) == [(0, 3)] and summary["epsilon"] == is_epsilon_of(2, 19)


def test_every_interruption_is_charged_within_the_budget(kill):
    overrides = f"{PRIVATE_LENGTH} {PRIVATE_RUNS['client']}"
    for number in (1, 3, 3):
        kill(number, overrides)
    summary = serve(overrides)
    assert (summary["round"], charges(summary)) == (13, [(0, 1), (2, 3), (2, 3)])
    assert 8 >= summary["epsilon"] == is_epsilon_of(summary["privacy"]["noise"], 16, 0.5)
    assert serve(overrides) == summary


def test_a_deployment_resumes_with_new_noise_on_its_nodes(kill, machines):  # noqa: F811
    overrides = f"{COMMON} privacy=example privacy.noise=2", machines[0]
    serve(*overrides)
    whole = load_file("run/model.safetensors")
    shutil.rmtree("run")
    kill(3, *overrides)
    summary = serve(*overrides)
    # The smallest client has 5 examples, and takes 2 steps in each of 3 + 1 rounds.
    assert charges(summary) == [(2, 3)]
    assert summary["privacy"]["epsilon_of_rounds"] == is_epsilon_of(2, 8, 4 / 5)
    resumed = load_file("run/model.safetensors")
    assert not any(torch.allclose(whole[name], resumed[name]) for name in whole)


@pytest.mark.parametrize("seed", [-1, "1", 0.5])
def test_a_node_refuses_what_is_no_seed(seed):
    with pytest.raises(ValueError, match="is not a valid seed"):
        read_restart_seed(RecordDict({"pact": ConfigRecord({RESTART_SEED: seed})}))
