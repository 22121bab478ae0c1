"""The groups period and rate: a schedule in the place of a strategy's number."""

from pathlib import Path

import numpy as np
import pytest
from omegaconf import DictConfig

from fedlocal.builders.components import build_configured_strategy
from fedlocal.builders.run import build
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.type_checks import check_config_keys_and_types
from fedlocal.slots import Period, Rate
from fedlocal.slots.inner import (
    ConstantRate,
    CosineRate,
    ExponentialRate,
    InverseTimeRate,
    LinearRate,
    StepRate,
    WarmupRate,
)
from fedlocal.slots.period import (
    AdaComm,
    BySpeed,
    ConstantPeriod,
    Epochs,
    GapSet,
    GeometricPeriod,
    Quorum,
    StepPeriod,
    SwitchPeriod,
)
from tests.support.strategies_in_conf import CONF, FILES, NAMES, composed, with_strategy

PERIODS = {
    "constant": ConstantPeriod(4),
    "warmup": SwitchPeriod(1, 4, 1),
    "switch": SwitchPeriod(1, 4, 16),
    "gaps": GapSet((1, 2, 4)),
    "epochs": Epochs(1),
    "step": StepPeriod((1, 4), (16,)),
    "adacomm": AdaComm(4, block=2),
    "by_speed": BySpeed(4),
    "quorum": Quorum(4),
    "geometric": GeometricPeriod(4),
}
RATES = {
    "constant": ConstantRate(0.2),
    "step": StepRate(0.2, {10: 0.1, 15: 0.1}),
    "exponential": ExponentialRate(0.2),
    "cosine": CosineRate(0.2, 20),
    "linear": LinearRate(0.2, 20),
    "inverse_time": InverseTimeRate(0.2, 80),
    "stich": InverseTimeRate(4 / (0.5 * 100), 100),
    "warmup": WarmupRate(ConstantRate(0.2), 100),
    "warmup_cosine": WarmupRate(CosineRate(0.2, 20, after=100), 100),
}
NEEDED = {
    "period=gaps": ["period.gaps=[1,2,4]"],
    "rate=stich": ["rate.strong_convexity=0.5", "rate.shift=100"],
}


# Their steps depend on the run or on the clients.
UNKNOWN = ("strategy=adacomm", "strategy=anytime_minibatch", "period=adacomm", "period=epochs")
BY_CHANCE = ("strategy=scaffnew", "period=geometric")


@pytest.mark.extended
def test_steps_are_the_local_steps_of_the_whole_run():
    choices = [f"strategy={name}" for name in NAMES] + [f"period={name}" for name in PERIODS]
    for choice in set(choices) - {*UNKNOWN, *BY_CHANCE, "period=gaps"}:
        group, name = choice.split("=")
        # Only a file in the global package can set the number of rounds.
        if group == "strategy" and "@package _global_" not in FILES[name]:
            cfg = with_strategy(name, "H=4", "steps=60")
        else:
            cfg = composed("H=4", "steps=60", choice)
        strategy = build_configured_strategy(cfg)
        rounds = range(min(cfg.rounds, strategy.rounds or cfg.rounds))
        taken = [strategy.period.steps((), index, np.ones(1))[0] for index in rounds]
        assert abs(sum(taken) - 60) < 4, choice


@pytest.mark.parametrize(
    "period",
    [
        ConstantPeriod(3),
        SwitchPeriod(1, 4, 3),
        StepPeriod((2, 5, 1), (3, 6)),
        StepPeriod((2, 5), (0,)),
        GapSet((1, 2, 4)),
    ],
)
def test_the_steps_of_several_rounds_are_their_sum(period):
    each = [period.steps((), index, np.ones(1))[0] for index in range(10)]
    assert [period.steps_in(rounds) for rounds in range(11)] == [0, *np.cumsum(each)]


@pytest.mark.parametrize(
    "given",
    [
        "strategy=post_local_sgd strategy.switch_round=5",
        "period=switch period.at=5",
        "period=step period.periods=[1,2] period.at=[5]",
        "period=gaps period.gaps=[1,2]",
    ],
)
def test_a_schedule_gets_the_rounds_of_its_stated_or_default_steps(given, caplog):
    cfg = composed("steps=64", "H=4", *given.split())
    period = build_configured_strategy(cfg).period
    assert period.steps_in(cfg.rounds - 1) < 64 <= period.steps_in(cfg.rounds)
    period = build_configured_strategy(cfg := composed("H=4", *given.split())).period
    assert period.steps_in(cfg.rounds - 1) < 1000 <= period.steps_in(cfg.rounds)
    assert not caplog.text


def checked(*overrides: str) -> DictConfig:
    more = [key for line in overrides for key in NEEDED.get(line, [])]
    cfg = composed("H=4", "rounds=20", "lr=0.2", *overrides, *more)
    check_config_keys_and_types(cfg)
    return cfg


def options(group: str) -> set[str]:
    return {path.stem for path in Path(CONF / group).glob("*.yaml")}


def test_every_option_is_named_here():
    assert options("period") == PERIODS.keys() and options("rate") == RATES.keys()


@pytest.mark.extended
@pytest.mark.parametrize("name", PERIODS)
def test_a_period_takes_the_place_of_h(name):
    strategy = build_configured_strategy(checked("strategy=slowmo", f"period={name}"))
    assert strategy.period == PERIODS[name] and isinstance(strategy.period, Period)
    assert strategy.inner == build_configured_strategy(checked("strategy=slowmo")).inner


@pytest.mark.extended
@pytest.mark.parametrize("name", RATES)
def test_a_rate_takes_the_place_of_lr(name):
    strategy = build_configured_strategy(checked("strategy=slowmo", f"rate={name}"))
    rate = strategy.inner.lr  # type: ignore[attr-defined]
    assert rate == RATES[name] and isinstance(rate, Rate)
    assert strategy.period == ConstantPeriod(4)


def test_a_warm_up_comes_before_the_cosine():
    strategy = build_configured_strategy(checked("rate=warmup_cosine", "rate.steps=30"))
    found = [strategy.inner.rates(index, 4 * index, 4) for index in range(20)]
    cosine = 0.1 * (1 + np.cos(np.pi * np.arange(50) / 50))
    expected = [*(0.2 * (np.arange(30) + 1) / 30), *cosine]
    assert np.concatenate(found) == pytest.approx(expected, rel=1e-12)


def test_a_warm_up_that_outlasts_the_run_is_named(caplog):
    build_configured_strategy(checked("rate=warmup", "rate.steps=80"))
    assert not caplog.text
    build_configured_strategy(checked("rate=warmup", "rate.steps=81"))
    assert "rate.steps=81 is longer than the run, which has 80 local steps" in caplog.text


def test_without_the_groups_numbers_stay_numbers():
    strategy = build_configured_strategy(checked("strategy=slowmo"))
    assert strategy.period == ConstantPeriod(4) and strategy.inner.lr == 0.2  # type: ignore[attr-defined]


def test_a_strategys_own_lr_is_the_base():
    strategy = build_configured_strategy(checked("strategy=diloco", "rate=cosine"))
    assert strategy.inner.lr == CosineRate(0.001, 20)  # type: ignore[attr-defined]
    strategy = build_configured_strategy(checked("strategy.lr=0.7", "rate=cosine"))
    assert strategy.inner.lr == CosineRate(0.7, 20)  # type: ignore[attr-defined]


@pytest.mark.extended
def test_both_groups_and_their_keys():
    cfg = checked(
        "strategy=easgd", "period=adacomm", "period.initial_period=20", "period.unit=seconds",
        "rate=warmup_cosine", "rate.steps=7", "rate.rate.last=0.01", "rate.by_round=true",
    )  # fmt: skip
    strategy = build_configured_strategy(cfg)
    assert strategy.period == AdaComm(20, block=2, unit="seconds")
    inside = CosineRate(0.2, 20, 0.01, by_round=True, after=7)
    assert strategy.inner.lr == WarmupRate(inside, 7, by_round=True)  # type: ignore[attr-defined]


def test_links_are_chosen_as_before():
    with_links = checked("uplink=topk", "period=constant", "strategy=double_compression")
    assert build_configured_strategy(with_links) == build_configured_strategy(
        checked("uplink=topk", "strategy=double_compression")
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("strategy=minibatch_sgd period=adacomm", "period of strategies.minibatch_sgd cannot be"),
        ("strategy=post_local_sgd period=step", "its period is part of the method"),
        ("strategy=adacomm period=epochs", "its period is part of the method. Leave period= out"),
        ("strategy=one_shot period=epochs", "ends after 1 round by definition"),
        ("strategy=fedavg strategy.epochs=2 period=switch", "has Epochs.* over period=SwitchP"),
        ("strategy=vrl_sgd strategy.warmup=true period=epochs", "period of strategies.vrl_sgd"),
        ("strategy=local_sgd strategy.average_shift=5 period=epochs", "same number of local steps"),
        ("strategy=slowmo rate=cosine lr=0", "rate: lr must be positive, got 0"),
        ("strategy=slowmo period=adacomm period.gamma=2", r"period: gamma must be in \(0, 1\)"),
        ("strategy=slowmo period=adacomm period.gamma=abc", "period.gamma must be a number, got"),
        (
            "strategy=slowmo period=gaps period.gaps=[1,b]",
            "period.gaps must be a list in which each item is a whol",
        ),
        ("strategy=slowmo rate=stich", "rate.shift must be given; add rate.shift="),
        ("strategy=slowmo lr=0", "lr must be positive, got 0"),
    ],
)
def test_what_does_not_fit_is_refused_in_a_line(line, text):
    cfg = composed("H=4", "rounds=20", "dataset=quadratic", *line.split())
    with pytest.raises(ConfigError, match=text) as refusal:
        build(cfg)
    assert "\n" not in str(refusal.value)
