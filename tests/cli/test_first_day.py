"""Frictions of a first day: each works, or says in one line how to mend it."""

import re
from dataclasses import dataclass
from importlib.metadata import version

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Strategy
from fedlocal.settings.compose import (
    build_config_for_trackers,
    build_run_metadata,
    compose,
    compose_overrides,
)
from fedlocal.slots import Compressor, Field
from fedlocal.utils.machine.device import pick_device
from tests.support.golden import check_golden
from tests.support.problems.least_squares import half_squared_error, least_squares
from tests.support.strategies_in_conf import ANY_MODEL, strategy_of

QUICK = ("dataset=quadratic", "K=4", "H=2", "rounds=2")


def simulate(strategy, **given):
    problem = least_squares()
    given = {"loss": half_squared_error, "device": "cpu", "rounds": 2} | given
    return fedlocal.simulate(problem.model(), problem.clients, strategy, **given)


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without CUDA")
@pytest.mark.parametrize("name", ["cuda", "cuda:1"])
def test_a_device_that_is_not_there(name, monkeypatch):
    monkeypatch.setattr(torch.version, "cuda", "12.8")
    with pytest.raises(ValueError) as caught:
        pick_device(name)
    says = f"torch finds no CUDA device on this machine, got {name!r}"
    assert str(caught.value) == f"{says}; use device=cpu or auto"
    monkeypatch.setattr(torch.version, "cuda", None)
    with pytest.raises(ValueError) as caught:
        pick_device(name)
    assert str(caught.value) == (
        f"{says}; this torch is built without CUDA; use device=cpu or auto"
    )


def test_a_result_prints_one_line():
    result = simulate(strategies.local_sgd(lr=0.01, period=2))
    size = result.params.numel()
    assert re.fullmatch(
        rf"Result\(rounds=2, parameters={size}, local_loss=[^,]+, train_loss=[^,]+,"
        r" uplink_bytes=\d+, downlink_bytes=\d+, sim_seconds=[^,]+\)",
        repr(result),
    )


def test_the_version():
    assert fedlocal.__version__ == version("fedlocal")


@dataclass(frozen=True)
class Half(Compressor):
    """Half precision, as a user would write it first; `declared` bits of each value."""

    declared: int = 0
    short: int = 0

    def encode(self, v, state, noise):
        half = v.half()
        return half.view(torch.int16).int() & 0xFFFF if self.declared else half, state

    def decode(self, message, noise, size):
        if self.declared:
            message = message.to(torch.int16).view(torch.half)
        return message.float()

    def layout(self, size):
        return Field(size - self.short, bits=self.declared)


def with_uplink(uplink) -> Strategy:
    made = strategies.local_sgd(lr=0.01, period=2)
    return Strategy(inner=made.inner, period=made.period, uplink=uplink)


def test_a_message_that_is_not_what_its_layout_declares():
    problem = least_squares()
    size = sum(p.numel() for p in problem.model().parameters())
    with pytest.raises(ValueError) as caught:
        simulate(with_uplink(Half()), dtype=torch.float32)
    assert str(caught.value) == (
        "uplink=Half(declared=0, short=0) encodes torch.float16 where its layout declares floating"
        " point of the run's torch.float32, which would be counted and sent; encode torch.float32,"
        f" or the bits as unsigned integers with Field({size}, bits=16)"
    )
    with pytest.raises(ValueError) as caught:
        simulate(with_uplink(Half(16, short=1)), dtype=torch.float32)
    assert str(caught.value) == (
        f"uplink=Half(declared=16, short=1) encodes {size} values where its layout declares"
        f" {size - 1}; declare as many as are sent"
    )


def test_declared_bits_are_counted():
    try:
        torch.vmap(lambda row: row.view(torch.int32))(torch.ones(1, 1))
    except RuntimeError:
        pytest.skip("this torch cannot view a tensor as another dtype under vmap")
    size = sum(p.numel() for p in least_squares().model().parameters())
    full = simulate(strategies.local_sgd(lr=0.01, period=2), dtype=torch.float32).ledger
    half = simulate(with_uplink(Half(16)), dtype=torch.float32).ledger
    assert full.uplink_bytes - half.uplink_bytes == 2 * 5 * 2 * size


@pytest.mark.extended
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("name", ANY_MODEL)
def test_every_message_is_what_its_layout_declares(name, dtype):
    from fedlocal.slots import ParamSpec
    from fedlocal.slots.link_checks import check_compressor_formats

    model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).to(dtype)
    strategy = strategy_of(name, "lr=0.05").bind(ParamSpec.of(model))
    check_compressor_formats(strategy, nn.utils.parameters_to_vector(model.parameters()).detach())


@pytest.mark.extended
def test_the_main_job_says_what_it_trains(cli):
    first = cli(*QUICK, "strategy=vrl_sgd", "partition=natural").out.splitlines()[0]
    assert first == (
        "quadratic (160 examples), linear (20 parameters), 4 clients by natural partition,"
        " vrl_sgd, H=2, 2 rounds; device cpu"
    )
    assert ", loss mae, " in cli(*QUICK, "loss=mae").out.splitlines()[0]
    assert ", H=2 (at first 1), " in cli(*QUICK, "period=warmup").out.splitlines()[0]


@pytest.mark.extended
def test_what_a_run_is_called():
    given = ["strategy=vrl_sgd", "tracking=wandb", "+tracking.mode=offline", "lr=0.1"]
    for overrides, name in (given, "strategy=vrl_sgd,lr=0.1"), (given[1:3], "fedlocal"):
        assert build_run_metadata(compose_overrides(overrides))["name"] == name


@pytest.mark.extended
def test_trackers_are_told_plain_names():
    told = build_run_metadata(compose("strategy=vrl_sgd partition=iid tracking=wandb loss=auto"))
    config = build_config_for_trackers(told)
    groups = ("strategy", "partition", "model", "dataset", "loss")
    assert [config[group]["name"] for group in groups] == [
        "vrl_sgd", "iid", "mlp", "digits", "auto",
    ]  # fmt: skip
    assert config["strategy"]["lr"] == 0.1
    # A key of that name is the user's.
    assert config["tracking"]["name"] is None
    # What decides whether a run is another one is left as it was.
    assert "name" not in told["config"]["strategy"]


def test_a_golden_run_that_is_not_there(monkeypatch, tmp_path):
    monkeypatch.delenv("WRITE_GOLDEN", raising=False)
    with pytest.raises(pytest.fail.Exception) as caught:
        check_golden(tmp_path, "fedavg", {})
    assert str(caught.value) == (
        "there is no tests/golden/fedavg.json; write it with WRITE_GOLDEN=1 uv run pytest"
        " tests/golden/test_golden.py -k fedavg"
    )


@pytest.mark.extended
def test_counts_of_one_are_in_the_singular(cli):
    done = cli("dataset=synthetic", "model=logistic", "K=1", "H=1", "rounds=1")
    first = done.out.splitlines()[0]
    assert " 1 client by " in first and first.endswith("H=1, 1 round; device cpu")
