"""Strategies that are FedAvg with other settings: FedPer, FedRep, LG-FedAvg, FedBN, MOON."""

import pytest

from fedlocal import MOON
from fedlocal.builders.run import build
from tests.support.runs import final
from tests.support.strategies_in_conf import SETTINGS, composed

SHARED = {
    "fedper": ["1.weight", "1.bias", "2.weight", "2.bias"],
    "fedrep": ["1.weight", "1.bias", "2.weight", "2.bias"],
    "lg_fedavg": ["4.weight", "4.bias"],
    "fedbn": ["1.weight", "1.bias", "4.weight", "4.bias"],
}


def test_every_such_strategy_has_a_test():
    assert sorted(SETTINGS) == sorted([*SHARED, "moon", "pooled"])


@pytest.mark.extended
def test_pooled_is_gradient_descent_on_all_examples():
    given = "model=logistic", "batch_size=0", "steps=5", "dtype=float64", "partition=quantity"
    pooled, single = (
        final(build(composed(*given, *more)).simulation).server.anchor
        for more in (
            ["strategy=pooled", "K=4"],
            ["strategy=local_sgd", "K=1", "H=5", "partition=iid"],
        )
    )
    assert pooled.abs().max() > 0.01 and (pooled - single).abs().max() < 1e-12


def test_moon_is_its_loss():
    assert type(build(composed("strategy=moon")).simulation.objective.loss) is MOON


@pytest.mark.extended
@pytest.mark.parametrize("name", SHARED)
def test_clients_share_the_other_layers(name):
    cfg = composed(f"strategy={name}", "model.batch_norm=true", "model.hidden=[4]", "H=10")
    sim = build(cfg).simulation
    assert [*sim.objective.layout.shared.names] == SHARED[name]
    assert sim.personal_steps == (5 if name == "fedrep" else 0)
    assert sim.buffers == ("personal" if name in {"fedbn", "lg_fedavg"} else "average")


@pytest.mark.extended
def test_running_statistics_that_are_averaged_below_own_layers_are_named(caplog):
    line = "strategy=fedavg", "model.batch_norm=true", "model.hidden=[4]"
    build(composed(*line, "model.personal=[last_layer]"))
    assert "buffers=personal" not in caplog.text
    build(composed(*line, "model.personal=[norm_layers]"))
    assert "running_mean is averaged over clients" in caplog.text
    assert "buffers=personal keeps both" in caplog.text


def test_settings_of_models_without_normalisation_say_nothing_of_it(caplog):
    build(composed("strategy=lg_fedavg"))
    assert "buffers" not in caplog.text


def test_a_model_without_normalisation_is_refused():
    with pytest.raises(Exception, match="personal=norm_layers: the model has no such layer"):
        build(composed("strategy=fedbn"))
