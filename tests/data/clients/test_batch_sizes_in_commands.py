"""A batch size for each client in sweeps and on Flower."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from fedlocal import read_runs
from fedlocal.builders.run import build
from fedlocal.flower.user_app.strategy_checks import check_supports_user_loop
from fedlocal.report.notes.training_setup import describe_training_setup
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import Lab
from tests.support.problems.batch_sizes import BY_BATCH, assert_close, train_plainly

pytestmark = pytest.mark.extended

DATA = "dataset=digits K=3"
ORDER = "batch_order=round"  # That of the plain loop.
RUN = f"{DATA} {ORDER} H=2 rounds=3 dtype=float64 device=cpu model=mlp model.hidden=[3]"


def assert_plain(folder, sizes):
    sim = build(compose(f"{RUN} strategy=fedlocal.Method").cfg).simulation
    stored = load_file(folder / "model.safetensors")
    found = torch.cat([stored[name].flatten() for name, _ in sim.model.named_parameters()])
    assert_close(found, train_plainly(sizes, model=sim.model, clients=sim.clients, sizes=sizes))


def test_a_stacked_sweep_equals_plain_loops(cli, here):
    jobs = "strategy=fedavg", "strategy.weights=batch_size", "batch_size=8,[2,8],[4,8,32]"
    outcome = cli("-m", "hydra/launcher=stacked", "hydra.sweep.dir=s", *RUN.split(), *jobs)
    assert outcome.code == 0 and "[4,8,32]" in outcome.out
    assert "same for a step with batch_size=8 and 2 and 4;" in outcome.err
    for job, sizes in enumerate([[8, 8, 8], [2, 8, 2], [4, 8, 32]]):
        assert_plain(here / f"s/{job}", sizes)
    protocol = json.loads((here / "s/2/summary.json").read_text())["protocol"]
    assert protocol["weights"] == "batch_size"


@pytest.mark.parametrize("weights", [pytest.param("uniform", marks=pytest.mark.slow), "batch_size"])
def test_a_report_compares_the_weights_of_equally_large_clients(summary, weights):
    given = *RUN.split(), "partition=iid", "batch_size=[4,8]"
    summary(*given, "strategy=fedavg", name="s/0")
    summary(*given, f"strategy.weights={weights}", name="s/1")
    found = [describe_training_setup(run)["client weights"] for run in read_runs([Path("s")])]
    assert found == ["uniform", weights]


def test_a_resumed_command_equals_a_plain_loop(cli, summary, here):
    given = RUN.replace("rounds=3", "rounds=1 strategy.weights=batch_size batch_size=[4,8,32]")
    summary(*given.split())
    assert "batch_size" in cli("resume=run", "rounds=3", "batch_size=[4,8,16]").refused
    assert cli("resume=run", "rounds=3").code == 0
    assert_plain(here / "run", [4, 8, 32])


@pytest.mark.parametrize(
    "method", [pytest.param("fedavg", marks=pytest.mark.slow), "fedlocal.Method"]
)
def test_a_resumed_run_on_flower_equals_a_plain_loop(tmp_path, method):
    (lab := Lab(tmp_path)).share_data(DATA)
    given = f"strategy={method} strategy.weights=batch_size batch_size=[4,8,32] {ORDER}"
    for rounds in (1, 3):
        lab.run(f"{given} {rounds=}")
    assert_plain(lab.folder, [4, 8, 32])


@pytest.mark.parametrize(
    "method", ["fedavg", pytest.param("fedlocal.Method", marks=pytest.mark.slow)]
)
def test_the_server_knows_the_batches_of_sites_with_their_own_rows(tmp_path, method):
    listed, full = Lab(tmp_path / "listed"), Lab(tmp_path / "full")
    listed.run(f"strategy={method} rounds=1 batch_size=[99,200] strategy.weights=batch_size")
    full.run(f"strategy={method} rounds=1 batch_size=99")
    assert listed.weights() == full.weights()


def test_masks_need_one_size(tmp_path):
    with pytest.raises(ConfigError, match=r"secure_aggregation=true is refused.*one batch_size"):
        Lab(tmp_path).run("runtime.secure_aggregation=true batch_size=[4,8]")


def test_a_users_own_loop_cannot_weight_by_batches():
    with pytest.raises(ValueError, match="weights=batch_size needs the batch sizes"):
        check_supports_user_loop(BY_BATCH)
