"""Private runs that 0.4 began and that were killed after round 6, with a checkpoint of round 4."""

# ruff: noqa: F811 - imported fixtures

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedlocal import load_ledger, read_rows
from fedlocal.builders.run import build
from fedlocal.jobs.provenance import load_origin, save_origin
from fedlocal.rounds.cohorts.cohort import build_cohort_work
from fedlocal.rounds.extensions.server_training import build_server_simulation
from fedlocal.rounds.privacy.randomness import (
    Restart,
    apply_privacy_restarts,
    can_resume_with_new_noise,
)
from fedlocal.rounds.progress import initial_progress
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.synchronous import plan_round
from fedlocal.runs.callbacks import StopAtSignal
from fedlocal.runs.checkpoints import private_resume
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint, save_checkpoint
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from fedlocal.slots.mixing import PrivateMean, private
from tests.released.stored import PRIVATE_LENGTH, PRIVATE_RUNS
from tests.support.released import find_stored, list_stored
from tests.support.rounds.private_runs import (
    EARLY,
    STORED,
    dp,
    is_epsilon_of,
    resume,  # noqa: F401
    simulate,  # noqa: F401
)
from tests.support.run_folders import digests

pytestmark = pytest.mark.extended

CPU = torch.device("cpu")
AT_4 = [Restart(4, 8, "0.5.0")]


def simulation(settings: str):
    return build(compose(f"{PRIVATE_LENGTH} {settings} privacy.seed=0").cfg).simulation


def kill_after(round_number: int, monkeypatch, call) -> None:
    def on_round(self, run) -> None:
        if run.round == round_number:
            raise SystemExit(137)

    with monkeypatch.context() as patch, pytest.raises((SystemExit, AssertionError)):
        patch.setattr(StopAtSignal, "on_round", on_round)
        call()


def change_config(name: str, **groups: Any) -> None:
    """Make a stored run one that was given other settings of those that may change."""
    origin = load_origin(Path(name))
    save_origin(Path(name), origin._replace(config=origin.config | groups))


def test_a_run_with_a_budget_ends_earlier_by_the_charged_rounds(resume):
    before = read_rows(Path("client"))
    summary = resume("client")
    report, rows = summary["privacy"], read_rows(Path("client"))
    assert (summary["round"], report["rounds_charged_twice"]) == (12, 4)
    assert [(each["after_round"], each["charged_until"]) for each in report["restarts"]] == [(4, 8)]
    assert 7.99 < summary["epsilon"] == report["epsilon"] <= 8
    assert report["epsilon"] == is_epsilon_of(report["noise"], 16, 0.5)
    assert rows[:3] == before[:3] and rows[3]["train_loss"] == before[3]["train_loss"]
    assert rows[3]["epsilon"] == is_epsilon_of(report["noise"], 8, 0.5)
    assert rows[4]["train_loss"] != pytest.approx(before[4]["train_loss"], rel=1e-4)
    assert resume("client") == summary


def test_a_run_without_a_checkpoint_is_charged_for_its_first_rounds(resume):
    before = read_rows(Path("early"))
    summary = resume("early")
    assert summary["round"] == 16 and summary["epsilon"] == is_epsilon_of(2, 20)
    first = read_rows(Path("early"))[0]
    assert first["train_loss"] != pytest.approx(before[0]["train_loss"], rel=1e-4)


DEFAULTS = "seed=0", "strategy=local_sgd", "privacy.clip=1.0"


@pytest.mark.parametrize(
    "added", [" ".join(DEFAULTS), *(pytest.param(one, marks=pytest.mark.slow) for one in DEFAULTS)]
)
def test_the_first_rounds_are_charged_however_the_command_is_written(resume, cli, added):
    assert cli(*added.split(), *reversed(EARLY)).code == 0
    assert json.loads(Path("early/summary.json").read_text())["epsilon"] == is_epsilon_of(2, 20)


@pytest.mark.parametrize("other", ["lr=0.2", "privacy.noise=3", "privacy=none"])
def test_other_settings_with_the_noise_of_the_first_rounds_are_refused(resume, cli, other):
    before = Path("early/origin.json").read_bytes()
    assert "holds another run" in cli(*EARLY, other).refused
    assert Path("early/origin.json").read_bytes() == before
    assert not Path("early/checkpoint").exists()


def test_another_seed_is_not_charged_for_the_first_rounds(resume, cli):
    assert cli(*EARLY, "seed=1").code == 0
    assert json.loads(Path("early/summary.json").read_text())["epsilon"] == is_epsilon_of(2, 16)


def test_a_run_with_reordered_overrides_is_charged_at_its_first_noise(resume, cli):
    shutil.rmtree("client/checkpoint")
    given = f"{PRIVATE_LENGTH} {PRIVATE_RUNS['client']}".split()
    assert cli(*reversed(given), "hydra.run.dir=client").code == 0
    report = json.loads(Path("client/summary.json").read_text())["privacy"]
    assert is_epsilon_of(report["noise"], 16, 0.5).expected == pytest.approx(8, abs=0.01)
    assert (report["rounds"], report["rounds_charged_twice"]) == (10, 6)
    assert report["epsilon"] == is_epsilon_of(report["noise"], 16, 0.5)


def test_the_schedule_of_the_interrupted_process_counts(resume):
    summary = resume("client", "checkpoint.every=1")
    assert summary["privacy"]["rounds_charged_twice"] == 4


def test_rounds_in_the_table_count_although_a_checkpoint_was_due(resume):
    change_config(
        "client", checkpoint=load_origin(Path("client")).config["checkpoint"] | {"every": 1}
    )
    assert resume("client")["privacy"]["rounds_charged_twice"] == 2


def test_a_run_whose_charge_spends_its_budget_ends_with_the_model_of_its_checkpoint(resume):
    change_config(
        "client", checkpoint=load_origin(Path("client")).config["checkpoint"] | {"every": 0}
    )
    saved = load_checkpoint(Path("client/checkpoint"), CPU)
    assert saved is not None
    loss = saved.progress.history[-1]["test_loss"]
    # An earlier version may lack a column.
    for row in saved.progress.history:
        del row["test_loss"]
    save_checkpoint(Path("client/checkpoint"), saved)
    summary = resume("client")
    assert (summary["round"], summary["privacy"]["rounds_charged_twice"]) == (4, 12)
    assert summary["epsilon"] == is_epsilon_of(summary["privacy"]["noise"], 16, 0.5)
    assert summary["test_loss"] == pytest.approx(loss, rel=1e-12)


def test_a_goal_of_epsilon_includes_the_charge(resume):
    summary = resume("early", "goal.metric=epsilon", "goal.target=8")
    assert summary["epsilon"] == is_epsilon_of(2, summary["round"] + 4)
    assert summary["epsilon"] <= 8 < is_epsilon_of(2, summary["round"] + 5).expected


def test_examples_pay_for_the_steps_of_their_client_in_both_attempts(resume):
    summary, sim = resume("example"), simulation(PRIVATE_RUNS["example"])
    first = run_to_completion(replace(sim, rounds=8), initial_progress(sim))
    # These are the rounds of 0.4.
    assert first.history[5]["train_loss"] == pytest.approx(
        read_rows(STORED / "example")[5]["train_loss"]
    )
    steps = np.zeros(6, dtype=int)
    for record in [*first.records, *load_ledger(Path("example/ledger.npz")).records[4:]]:
        steps[record.clients] += record.steps
    each = zip(steps.tolist(), sim.clients.sizes, strict=True)
    costs = [is_epsilon_of(2, count, 8 / size) for count, size in each]
    assert summary["round"] == 16
    assert summary["epsilon"] == max(costs, key=lambda cost: cost.expected)


def test_ftrl_starts_a_new_tree_and_pays_for_the_nodes_of_both(resume, monkeypatch):
    nodes, draw = set(), private.draw_standard_normal

    def recorded(like, seed, stream, first):
        nodes.add((seed, stream - private.FIRST_TREE_STREAM, first))
        return draw(like, seed, stream, first)

    monkeypatch.setattr(private, "draw_standard_normal", recorded)
    sim = simulation(PRIVATE_RUNS["ftrl"])
    run_to_completion(replace(sim, rounds=8), initial_progress(sim))
    old = set(nodes)
    nodes.clear()
    summary = resume("ftrl")
    assert not {seed for seed, _, _ in nodes} & {seed for seed, _, _ in old}
    assert {node[1:] for node in old} <= {node[1:] for node in nodes}
    records, sums = load_ledger(Path("ftrl/ledger.npz")).records, np.zeros(6, dtype=int)
    for start, tree in ((0, old), (4, nodes)):
        for _, level, first in tree:
            covered = records[start + first : start + first + 2**level]
            clients = np.concatenate([record.clients for record in covered])
            assert len(set(clients)) == len(clients)
            sums[clients] += 1
    assert summary["epsilon"] == is_epsilon_of(1, int(sums.max()))


@pytest.mark.parametrize(
    "name", [pytest.param("client", marks=pytest.mark.slow), "ftrl", "example", "early"]
)
def test_a_second_interruption_repeats_rounds_exactly_and_costs_nothing(resume, monkeypatch, name):
    # Before the next checkpoint, and after it.
    for round_number in (3, 5) if name == "early" else (5, 9):
        kill_after(round_number, monkeypatch, lambda: resume(name))
        assert len(read_rows(Path(name))) == round_number
        if not Path("once").exists():
            # The copy has the key that the restart drew.
            shutil.copytree(name, "once")
    once, summary = resume("once"), resume(name)
    assert len(summary["privacy"]["restarts"]) == 1
    for key in ("params_sha256", "epsilon", "privacy"):
        assert summary[key] == once[key]


@pytest.mark.parametrize("name", PRIVATE_RUNS)
@pytest.mark.parametrize(
    "stored",
    [
        pytest.param(one, marks=[pytest.mark.slow] * (not one.startswith("409c62e")))
        for one in list_stored("folders/private")
    ],
)
def test_the_private_runs_of_every_release_restart(here, cli, stored, name):
    shutil.copytree(find_stored(stored) / name, here / name)
    assert cli(f"resume={name}").code == 0
    report = json.loads(Path(name, "summary.json").read_text())["privacy"]
    charged = [(each["after_round"], each["charged_until"]) for each in report["restarts"]]
    assert charged == [(0, 4) if name == "early" else (4, 8)]


def test_a_second_upgrade_is_charged_too(resume, monkeypatch):
    kill_after(9, monkeypatch, lambda: resume("early"))
    lost = read_rows(Path("early"))[8]["train_loss"]
    saved, origin = load_checkpoint(Path("early/checkpoint"), CPU), load_origin(Path("early"))
    assert saved is not None
    identity = saved.identity._replace(version="0.4.9")
    save_checkpoint(Path("early/checkpoint"), saved._replace(identity=identity))
    save_origin(Path("early"), origin._replace(versions={"fedlocal": "0.4.9"}))
    summary = resume("early")
    assert summary["privacy"]["rounds_charged_twice"] == 8
    assert summary["epsilon"] == is_epsilon_of(2, 24)
    assert read_rows(Path("early"))[8]["train_loss"] != pytest.approx(lost, rel=1e-4)


def test_a_run_from_python_resumes_within_its_budget(simulate, monkeypatch, caplog):
    shutil.copytree("python", "twice")
    result = simulate("python")
    assert "epsilon counts 4 rounds after round 4 as computed twice" in caplog.text
    report = result.privacy
    assert (len(result.history), report["rounds_charged_twice"], result.is_finished) == (
        12,
        4,
        True,
    )
    assert 8 >= report["epsilon"] == is_epsilon_of(report["noise"], 16)
    assert "rounds 1 to 4 had no secret key" in report["caveat"]
    kill_after(5, monkeypatch, lambda: simulate("twice"))
    twice, again = simulate("twice"), simulate("python")
    assert twice.privacy == again.privacy == report
    # Each restart has drawn a key of its own.
    assert torch.equal(again.params, result.params) and not torch.equal(twice.params, result.params)


@pytest.mark.parametrize("other", [{"epsilon": 4}, {"seed": 1}, {"participation": 0.5}])
def test_other_arguments_from_python_are_refused(simulate, other):
    before = digests(Path("python/checkpoint"))
    with pytest.raises(ValueError, match="holds the checkpoint of another run"):
        simulate("python", **other)
    assert digests(Path("python/checkpoint")) == before


def test_a_stored_epsilon_above_the_account_is_refused(resume, cli):
    saved = load_checkpoint(Path("client/checkpoint"), CPU)
    assert saved is not None
    saved.progress.history[-1]["epsilon"] *= 1.01
    save_checkpoint(Path("client/checkpoint"), saved)
    refusal = cli("resume=client", "strategy.weights=uniform").refused
    assert "its rounds cannot be accounted for" in refusal


def test_a_budget_that_allows_no_round_is_refused(tmp_path):
    sim = simulation(PRIVATE_RUNS["client"])
    with pytest.raises(ValueError, match="16 rounds that it may have computed spend its privacy"):
        private_resume.resume_dp_run_with_new_noise(sim, initial_progress(sim), 16, tmp_path)


def test_a_mechanism_of_the_user_is_refused():
    class Mine(PrivateMean):
        pass

    sim = simulation(PRIVATE_RUNS["client"])
    own = replace(sim, strategy=replace(sim.strategy, mixing=Mine()))
    assert can_resume_with_new_noise(sim) and not can_resume_with_new_noise(own)


def test_cohorts_batches_and_the_noise_of_steps_are_drawn_anew():
    server = "mixing=fltrust mixing.root_examples=20 dataset.validation_fraction=0.2"
    sim = simulation(f"{PRIVATE_RUNS['example']} {server}")
    again, states = (
        apply_privacy_restarts(sim, AT_4),
        [init_run_state(sim)._replace(round_index=t) for t in range(4, 8)],
    )
    old, new = ([plan_round(each, state) for state in states] for each in (sim, again))
    assert [plan.members.tolist() for plan in old] != [plan.members.tolist() for plan in new]
    plan = old[0]._replace(members=np.array([0]), steps=np.array([2]))
    works = [
        build_cohort_work(each, plan)
        for each in (sim, again, build_server_simulation(sim), build_server_simulation(again))
    ]
    assert len({key for work in works for key in work.keys.ravel()}) == 8
    assert len({work.indices[0].tobytes() for work in works}) == 4


@pytest.mark.parametrize("settings", ["", "privacy.clip=adaptive", "privacy.place=clients"])
def test_no_noise_of_the_server_has_the_first_seed(settings, monkeypatch):
    seeds, generator = [], private.create_generator

    def recorded(seed, *stream):
        seeds.append(seed)
        return generator(seed, *stream)

    sim = apply_privacy_restarts(simulation(f"privacy=client {settings}"), [Restart(0, 4, "0.5.0")])
    monkeypatch.setattr(private, "create_generator", recorded)
    run_to_completion(replace(sim, rounds=2), initial_progress(sim))
    assert len(seeds) >= 2 and sim.seed not in seeds


def test_cohorts_of_one_size_compose_the_rounds_of_both_attempts():
    sim = apply_privacy_restarts(
        simulation("privacy=client privacy.noise=8 participation=0.17 sampling=uniform"), AT_4
    )
    assert sim.account is not None
    size = round(sim.account.cohorts.expected)
    accountant = dp.rdp.RdpAccountant(neighboring_relation=dp.NeighboringRelation.REPLACE_ONE)
    # Replacing a client moves the sum by twice the clipping norm.
    accountant.compose(dp.SampledWithoutReplacementDpEvent(6, size, dp.GaussianDpEvent(4)), 20)
    assert sim.account.epsilon(16) == pytest.approx(accountant.get_epsilon(1e-5))
