"""Further names of methods: FedAdam, FedYogi, FedAdagrad, FedAvgM and RI-SGD."""

from inspect import signature
from typing import Any

import numpy as np
import pytest

import strategies
from fedlocal.builders.run import build
from fedlocal.report.names import DisplayNames
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from strategies import fedopt
from tests.support.runs import final
from tests.support.strategies_in_conf import OF_FEDOPT, composed, options_of, strategy_of

CHANGED: dict[str, Any] = {
    "lr": 0.02, "period": 3, "server_lr": 0.4, "beta1": 0.5, "beta2": 0.6, "tau": 0.07,
    "initial_accumulator": 0.8, "epochs": 2, "weights": "uniform", "momentum": 0.3,
    "nesterov": True, "weight_decay": 0.01, "bias_correction": True,
}  # fmt: skip
UNUSED = {
    "fedadagrad": {"beta2", "bias_correction"},
    "fedavgm": {"beta2", "tau", "initial_accumulator", "bias_correction"},
}


@pytest.mark.parametrize(("name", "optimiser"), OF_FEDOPT.items())
def test_a_name_is_fedopt_with_its_server_optimizer(name, optimiser):
    function = getattr(strategies, name)
    changed = {key: CHANGED[key] for key in CHANGED if key not in UNUSED.get(name, ())}
    assert [*signature(function).parameters] == [*options_of(name)] == [*changed]
    for given in ({}, {"period": CHANGED["period"]}, changed):
        assert function(**given) == fedopt(optimiser=optimiser, **given)
    assert strategy_of(name) == strategy_of("fedopt", f"strategy.optimiser={optimiser}")


@pytest.mark.parametrize(("name", "optimiser"), OF_FEDOPT.items())
def test_legends_have_the_name_of_the_variant(name, optimiser):
    spelled = DisplayNames().format_value("strategy", name)
    row = {"strategy": "fedopt", "strategy.optimiser": optimiser}
    other = {"strategy": "flora", "strategy.optimiser": "sgd"}
    assert spelled.lower() == name != spelled
    assert DisplayNames().format_labels([row, other]) == [spelled, "FLoRA, optimiser = sgd"]
    assert DisplayNames().format_settings(row, [*row]) == spelled
    assert (
        DisplayNames({"fedopt": "Ours"}).format_settings(row, [*row])
        == f"Ours, optimiser = {optimiser}"
    )


@pytest.mark.extended
def test_ri_sgd_is_local_sgd_on_the_redundant_partition():
    given = "model=logistic", "K=4", "H=2", "rounds=2", "strategy.momentum=0.5"
    wrapped = "partition=redundant", "partition@partition.base=dirichlet"
    named, plain = (
        build(composed(*given, *more))
        for more in (
            ["strategy=ri_sgd", "strategy.mu=0.3", "partition.alpha=0.2"],
            [*wrapped, "partition.mu=0.3", "partition.base.alpha=0.2"],
        )
    )
    assert named.num_redundant_examples == plain.num_redundant_examples > 0
    assert final(named.simulation).server.anchor.equal(final(plain.simulation).server.anchor)


def test_ri_sgd_wraps_the_clients_that_the_data_name(tmp_path):
    owners = np.arange(60) % 3
    np.savez(tmp_path / "a.npz", x_train=np.eye(60), y_train=np.arange(60) % 2, client_ids=owners)
    line = f"strategy=ri_sgd dataset=npz dataset.path={tmp_path}/a.npz model=logistic"
    partition = build(compose(line).cfg).partition
    assert [{*owners[own]} for own, *_ in partition.chunks] == [{0}, {1}, {2}]
    assert [*map(len, partition)] == [20 + 15] * 3


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("partition=redundant", "strategy=ri_sgd adds the copies of partition=redundant itself"),
        ("strategy.mu=1", r"mu must be in \[0, 1\), got 1"),
    ],
)
def test_ri_sgd_refuses(given, said):
    with pytest.raises(ConfigError, match=said):
        build(composed("strategy=ri_sgd", given))
