"""What a run learns from private examples besides its rounds, and its price."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf, isinf
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from omegaconf import open_dict
from torch import nn

import fedlocal
from fedlocal import Checkpointing, ClientPrivacy, CrossEntropy, Evaluate, ExamplePrivacy, Goal
from fedlocal.builders.privacy_leaks import find_pretraining_privacy_costs
from fedlocal.builders.run import build
from fedlocal.data import read_table
from fedlocal.rounds.privacy_accounting import Account
from fedlocal.runs.results.tensor_files import save_tensors
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.slots import Period
from fedlocal.utils.files.checksums import write_checksums
from strategies import local_sgd
from tests.support.rounds.closed_form_epsilon import gaussian_epsilon

pytestmark = pytest.mark.extended

pytest.importorskip("dp_accounting")

DELTA = 1e-3
PRIVATE = ["privacy=client", "privacy.noise=1", f"privacy.delta={DELTA}", "rounds=3", "H=1"]


@pytest.fixture
def table(tmp_path):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"site": np.arange(80) % 4, "age": rng.normal(60, 10, 80)})
    frame.assign(ill=frame.age > 60).to_csv(tmp_path / "t.csv", index=False)
    return tmp_path / "t.csv"


def account_of(*overrides: str) -> Account:
    found = build(compose(" ".join([*PRIVATE, *overrides])).cfg).simulation.account
    assert found is not None
    return found


def of_table(table: Any, *overrides: str) -> Account:
    return account_of(
        "dataset=csv", f"dataset.path={table}", "dataset.client=site", "dataset.target=ill",
        *overrides,
    )  # fmt: skip


def list_choices(account: Account) -> Sequence[str]:
    return [part.what for part in account.learnt if part.what.startswith("the choice of a round")]


def test_a_table_that_is_scaled_by_its_own_rows_has_no_finite_price(table, caplog):
    account = of_table(table)
    assert isinf(account.epsilon(3) or 0)
    assert account.of_rounds(3) == pytest.approx(gaussian_epsilon(1.0, 3, DELTA), rel=1e-6)
    (line,) = caplog.messages
    assert line.startswith("epsilon is inf, and 6.28 for the rounds alone")
    assert "means, deviations and medians" in line
    assert "dataset.preparation=FILE" in line


@pytest.mark.parametrize("public", [False, True])
def test_one_patient_moves_the_sum_by_no_more_than_the_price_allows(table, tmp_path, public):
    """With the same noise, the models of two tables differ by what a patient's row changes."""
    rows, clip = pd.read_csv(table), 0.01
    rows.loc[3, "age"] = 50_000
    rows.to_csv(tmp_path / "other.csv", index=False)
    known = {"columns": {"age": [0, 100]}, "target": {"ill": ["False", "True"]}} if public else None
    found = []
    for file in (table, tmp_path / "other.csv"):
        torch.manual_seed(0)
        clients = read_table(file, client="site", preparation=known).clients
        privacy = ClientPrivacy(clip=clip, noise=1.0, delta=DELTA, seed=0)
        found.append(
            fedlocal.simulate(
                nn.Linear(1, 2), clients, local_sgd(1.0, 1), 1, privacy=privacy, device="cpu"
            )
        )
    moved = 4 * float((found[0].params - found[1].params).norm()) / clip
    epsilon = found[0].privacy["epsilon"]
    if public:
        assert moved <= 2 and epsilon == pytest.approx(gaussian_epsilon(1.0, 1, DELTA), rel=1e-6)
    else:
        assert moved > 2 and epsilon == inf


def test_a_file_of_public_knowledge_costs_nothing(table, tmp_path, caplog):
    """It is the beginning that the run writes, filled in."""
    given = "dataset=csv", f"dataset.path={table}", "dataset.client=site", "dataset.target=ill"
    stated = json.loads(build(compose(" ".join([*PRIVATE, *given])).cfg).public_template)
    stated["columns"]["age"], stated["target"]["ill"] = [0, 100], ["False", "True"]
    (tmp_path / "public.json").write_text(json.dumps(stated))
    caplog.clear()
    account = of_table(table, f"dataset.preparation={tmp_path / 'public.json'}")
    assert account.learnt == () and account.epsilon(3) == account.of_rounds(3)
    assert not [line for line in caplog.messages if "epsilon" in line]


@pytest.mark.parametrize(
    "budget",
    ["privacy.noise=null privacy.epsilon=8", "goal.metric=epsilon goal.target=6 rounds=50"],
)
def test_no_budget_covers_a_table_that_is_scaled_by_its_own_rows(table, budget):
    with pytest.raises(ConfigError, match="does not cover means, deviations and medians"):
        of_table(table, budget)


def test_the_files_of_a_run_say_so(table, tmp_path):
    """`json` alone would write `Infinity`, which other readers refuse."""
    privacy = ClientPrivacy(noise=1.0, delta=DELTA)
    result = fedlocal.simulate(
        nn.Linear(1, 2), read_table(table, client="site").clients, local_sgd(0.1, 1), 3,
        privacy=privacy, device="cpu",
    )  # fmt: skip
    assert result.privacy["epsilon"] == result.history[-1]["epsilon"] == inf
    text = (result.save(tmp_path / "run") / "summary.json").read_text()
    summary = json.loads(text, parse_constant=pytest.fail)
    assert summary["epsilon"] == summary["privacy"]["epsilon"] == inf and not summary["diverged"]
    assert summary["privacy"]["epsilon_of_rounds"] == pytest.approx(
        gaussian_epsilon(1.0, 3, DELTA), rel=1e-6
    )
    assert summary["privacy"]["also_learnt"][0]["epsilon"] == inf
    assert (tmp_path / "run/metrics.csv").read_text().count(",inf,") == 3


def test_machines_tell_what_their_common_preparation_has_learnt(caplog):
    given = "dataset=on_nodes", "K=20", "dataset.input_shape=[3]", "dataset.num_classes=2"
    assert account_of(*given).learnt == ()
    assert account_of(*given, "dataset.learnt=[medians]").epsilon(1) == inf
    assert "it counts medians" in caplog.text


def test_what_nobody_prepared_has_the_price_of_the_rounds():
    assert account_of("K=20").learnt == ()


def test_balanced_weights_of_classes_tell_how_many_there_are(caplog):
    loss = CrossEntropy(class_weights="balanced")
    clients = [(torch.randn(8, 2), torch.arange(8) % 3) for _ in range(4)]
    for privacy in (ClientPrivacy(delta=DELTA), None):
        found = fedlocal.simulate(
            nn.Linear(2, 3), clients, local_sgd(0.1, 1), 1, loss=loss, privacy=privacy, device="cpu"
        )
        assert found.history[-1].get("epsilon") == (None if privacy is None else inf)
    assert "loss.class_weights as a list" in caplog.text


@pytest.mark.parametrize(
    ("given", "read"),
    [
        (["goal.target=0.99"], "goal.metric=test_accuracy"),
        (["goal.patience=3", "goal.metric=test_loss"], "goal.metric=test_loss"),
        (["checkpoint.best=test_accuracy"], "checkpoint.best=test_accuracy"),
        (
            ["dataset.validation_fraction=0.1", "checkpoint.best=validation_loss"],
            "checkpoint.best=validation_loss",
        ),
    ],
)
def test_choices_by_examples_of_the_clients_are_named(given, read, caplog):
    (what,) = list_choices(account_of("K=20", *given))
    assert read in what and what.endswith("examples of the clients")
    assert (
        f"for the rounds alone: it counts {what}; " in caplog.text
        and "epsilon is inf" in caplog.text
    )


def test_choices_by_other_people_cost_nothing(table, tmp_path):
    rows = pd.read_csv(table)
    rows.assign(age=rows.age + 1).drop(columns="site").to_csv(tmp_path / "others.csv", index=False)
    given = "goal.target=0.99", "checkpoint.best=test_loss"
    assert len(list_choices(of_table(table, *given))) == 2
    assert not list_choices(of_table(table, *given, f"dataset.test={tmp_path / 'others.csv'}"))
    # It is reported, and decides nothing.
    assert not list_choices(of_table(table, "goal.target=0.99", "goal.stop=false"))


@dataclass(frozen=True)
class UntilGood(Period):
    def init(self) -> Any:
        return torch.tensor(1.0)

    def steps(self, state: Any, round_index: int, epoch: Any) -> Any:
        return np.full(len(epoch), 1 + int(state > 0.5))

    def observe(self, state: Any, metrics: dict[str, Any]) -> Any:
        return torch.tensor(metrics["local_loss"])


def test_a_period_of_one_s_own_may_read_losses():
    found = fedlocal.simulate(
        nn.Linear(2, 1), [(torch.randn(8, 2), torch.randn(8, 1))] * 4, local_sgd(0.1, UntilGood()),
        2, device="cpu", privacy=ClientPrivacy(delta=DELTA),
    )  # fmt: skip
    (part,) = found.privacy["also_learnt"]
    assert part["what"] == "the metrics that period=UntilGood reads"


def test_python_does_not_know_whose_the_test_examples_are():
    x, y = torch.randn(8, 2), torch.arange(8) % 3
    found = fedlocal.simulate(
        nn.Linear(2, 3), [(x, y)] * 4, local_sgd(0.1, 1), 2, test=(x, y), device="cpu",
        privacy=ExamplePrivacy(delta=DELTA), goal=Goal("test_accuracy", patience=1),
        evaluate=Evaluate(every=1),
        checkpoint=Checkpointing(best="test_accuracy"),
    )  # fmt: skip
    (part,) = found.privacy["also_learnt"]
    assert (
        part["epsilon"] is None
        and "no privacy cost if none of these examples belongs to a client" in part["instead"]
    )


@pytest.mark.parametrize(("path", "epsilons"), [("a.npz", [2.5]), ("b.npz", [])])
def test_a_key_that_only_one_run_gave_its_loader_does_not_hide_the_same_data(
    tmp_path, path, epsilons
):
    weights = tmp_path / "model.safetensors"
    save_tensors({}, weights)
    loader = {"_target_": "mine.load", "path": "a.npz"}
    privacy = {"epsilon": 2.5, "delta": 1e-5}
    summary = {"config": {"dataset": loader | {"reading": 3}}, "privacy": privacy}
    (tmp_path / "summary.json").write_text(json.dumps(summary))
    write_checksums(tmp_path, {})
    cfg = compose(f"privacy=client privacy.noise=1 model.initial_weights={weights}").cfg
    with open_dict(cfg):
        cfg.dataset = loader | {"path": path, "merge_test": False}
    assert [cost.epsilon for cost in find_pretraining_privacy_costs(cfg)] == epsilons


def test_the_run_that_made_the_initial_weights_counts(tmp_path, caplog):
    def price(dataset: dict[str, Any], **report: Any) -> float | None:
        summary = {"config": {"dataset": dataset}, **report}
        (tmp_path / "summary.json").write_text(json.dumps(summary))
        write_checksums(tmp_path, {})
        return account_of("K=20", f"model.initial_weights={weights}").epsilon(3)

    weights = tmp_path / "model.safetensors"
    save_tensors(build(compose("K=20").cfg).simulation.objective.model.state_dict(), weights)
    same = {"_target_": "fedlocal.data.digits", "test_fraction": 0.5}
    rounds = gaussian_epsilon(1.0, 3, DELTA)
    assert price(same) == inf
    assert price(same, privacy={"epsilon": 2.5, "delta": 1e-5}) == pytest.approx(rounds + 2.5)
    assert "it counts the initial weights, by the run on the same data in" in caplog.text
    other = {"_target_": "fedlocal.data.mnist", "root": "."}
    assert price(other) == pytest.approx(rounds)


def test_a_simulation_may_stop_at_a_target_on_the_clients_examples():
    line = "privacy=example privacy.epsilon=8 K=2 partition=iid rounds=2 goal.target=0.5"
    with pytest.raises(ConfigError, match=r"a simulation with privacy\.seed=0 may stop"):
        build(compose(line).cfg)
    account = build(compose(f"{line} privacy.seed=0").cfg).simulation.account
    assert not account.learnt and account.epsilon(2) == pytest.approx(8, rel=1e-3)
    # These select a round.
    for more in "goal.patience=2 goal.metric=test_accuracy", "checkpoint.best=test_accuracy":
        with pytest.raises(ConfigError, match="does not cover the choice of a round"):
            build(compose(f"{line} privacy.seed=0 {more}").cfg)
