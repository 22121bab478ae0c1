"""Settings beside which a method has its own: a line names them, and reports show what was used."""

from typing import Any

import pytest
from omegaconf import OmegaConf

from fedlocal import read_runs
from fedlocal.builders.components import build_configured_strategy
from fedlocal.builders.run import build
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.tabular.csv_files import tabulate_runs
from fedlocal.settings.compose import build_config_for_trackers, build_run_metadata, compose
from fedlocal.settings.unused_settings import (
    CONDITIONAL_SETTINGS,
    INDIRECT_TOP_LEVEL_KEYS,
    fill_step_counts,
    find_unused_lr_and_step_settings,
)
from fedlocal.vectors.trees import leaves
from tests.support.choices import sample
from tests.support.runs import final, held
from tests.support.strategies_in_conf import FILES, composed

pytestmark = pytest.mark.extended

QUICK = ("dataset=quadratic", "K=4", "rounds=2", "H=2")
GROUPS = [
    "rate=cosine",
    "rate=cosine rate.lr=0.5",
    "rate=stich rate.shift=99 rate.strong_convexity=1",
    "strategy=diloco rate=warmup_cosine",
    "strategy=sign_sgd",
    "strategy=d_psgd rounds=7",
    "strategy=fedavg strategy.epochs=1",
    "strategy=fedavg strategy.epochs=1 rounds=5",
    "strategy=one_shot rounds=5",
    "strategy.period=5 strategy.lr=0.2",
    "period=epochs rounds=5",
    "period=step",
    "period=adacomm",
    "lr=${H} rounds=3",
]


def trained(cfg, key):
    """All that a run is made of, but for a setting itself; the schedules are in the strategy."""
    plain: Any = OmegaConf.to_container(cfg, resolve=True)
    made = "strategy", "rate", "period", key
    return build_configured_strategy(cfg), {
        name: value for name, value in plain.items() if name not in made
    }


@pytest.mark.parametrize(
    "line", [*sample([f"strategy={name}" for name in FILES if name != "own"], 30), *GROUPS]
)
def test_what_is_not_read_changes_nothing_and_all_else_does(line):
    cfg = composed("steps=60", "stop_at_steps=false", "H=4", *line.split())
    for key in INDIRECT_TOP_LEVEL_KEYS:
        other = cfg.copy()
        other[key] = 3 * cfg[key]
        same = trained(cfg, key) == trained(other, key)
        assert same == (key in find_unused_lr_and_step_settings(cfg)), key


LINES = {
    "strategy=diloco lr=0.3": (
        "strategy.lr=0.001 takes precedence over lr=0.3; give strategy.lr=0.3"
    ),
    "strategy=sign_sgd lr=0.3": (
        "strategy.lr=0.01 takes precedence over lr=0.3; give strategy.lr=0.3"
    ),
    "rate=cosine rate.lr=0.5 lr=0.3": "rate.lr=0.5 takes precedence over lr=0.3; give rate.lr=0.3",
    "rate=stich rate.shift=99 rate.strong_convexity=1 lr=3": "lr=3 has no effect with rate=stich",
    "strategy=minibatch_sgd H=5": "H=5 has no effect with strategy=minibatch_sgd",
    "strategy=fedavg strategy.epochs=1 rounds=5 H=5": "strategy.epochs=1 takes precedence over H=5",
    "period=epochs rounds=5 H=5": "H=5 has no effect with period=epochs; add period=constant",
    "rounds=5 steps=50 stop_at_steps=false": "rounds=5 takes precedence over steps=50",
    "strategy=fedavg strategy.epochs=1 strategy.period=5": (
        "strategy.epochs=1 takes precedence over strategy.period=5"
    ),
    "rate=cosine rate.lr=0.5 strategy.lr=0.3": (
        "rate.lr=0.5 takes precedence over strategy.lr=0.3; give rate.lr=0.3"
    ),
    "partition=quantity partition.sigma=2": (
        "partition.sigma=2 has no effect with partition.law=dirichlet; it applies only to lognormal"
    ),
    # Nothing to say.
    "strategy=diloco strategy.lr=0.3 H=5": "",
    "rate=warmup_cosine lr=0.3 H=5 steps=50": "",
    "strategy=fedavg strategy.epochs=1 H=5": "",
    "strategy=anytime_minibatch lr=0.3 H=5": "",
    "partition=quantity partition.sigma=2 partition.law=lognormal": "",
    "strategy=fedopt strategy.tau=0.1": "",
    "+base=0.3 'lr=${base}'": "",
    "strategy=own strategy._target_=mine.method lr=0.3 H=5 rounds=5": "",
}


@pytest.mark.parametrize("line", LINES)
def test_a_given_setting_that_does_nothing_is_named_with_the_one_that_counts(line, caplog):
    compose(line)
    assert [one.getMessage() for one in caplog.records] == [LINES[line]] * bool(LINES[line])


# What an option does not read, and beside which of its settings.
ALONE = {
    "partition.alpha": "partition=quantity partition.law=lognormal",
    "partition.sigma": "partition=quantity",
    "strategy.beta2": "strategy=fedopt strategy.optimiser=adagrad",
    "strategy.tau": "strategy=fedopt strategy.optimiser=sgd",
    "strategy.initial_accumulator": "strategy=fedopt strategy.optimiser=sgd",
    "strategy.a": "strategy=fedasync strategy.staleness=constant",
    "strategy.b": "strategy=fedasync",
    "strategy.delta": "strategy=per_fedavg",
    "privacy.first_clip": "privacy=client privacy.seed=0",
    "privacy.quantile": "privacy=client privacy.seed=0",
    "privacy.clip_rate": "privacy=client privacy.seed=0",
}


def test_all_settings_that_count_with_others_are_tried():
    named = {key for settings in CONDITIONAL_SETTINGS.values() for key in settings}
    assert named == {key.partition(".")[2] for key in ALONE}


@pytest.mark.parametrize("key", ALONE)
def test_a_setting_that_counts_with_another_one_does_nothing_without(key, caplog):
    if key.startswith("privacy"):
        pytest.importorskip("dp_accounting")
    line = f"{' '.join(QUICK)} clock.spread=1 {ALONE[key]} {key}="
    cfgs = [compose(line + value).cfg for value in ("0.3", "0.6")]
    assert f"{key}=0.3 has no effect with " in caplog.text
    one, other = (leaves(held(final(build(cfg).simulation))) for cfg in cfgs)
    assert all(a.equal(b) for a, b in zip(one, other, strict=True))


def test_names_and_trackers_have_what_was_used():
    run = compose("strategy=sign_sgd lr=0.3 H=5 steps=20")
    told = build_run_metadata(run)
    assert told["name"] == "strategy=sign_sgd,lr=0.01,steps=20"
    assert (told["config"]["lr"], told["overrides"][1]) == (0.3, "lr=0.3")
    told["used"] = fill_step_counts(told["used"], build(run.cfg).simulation)
    assert [build_config_for_trackers(told)[key] for key in ("lr", "H", "steps")] == [0.01, 1, 20]


def test_tables_have_the_step_size_that_was_used(cli, here):
    for number, given in enumerate(["lr=0.3", "strategy=diloco lr=0.1", "strategy=diloco lr=0.3"]):
        assert cli(*QUICK, *given.split(), f"hydra.run.dir=runs/{number}").code == 0
    runs = read_runs([here / "runs"])
    assert [row["lr"] for row in tabulate_runs(runs)] == ["0.3", "0.001", "0.001"]
    # The last two are one run.
    assert [group.settings["lr"] for group in group_runs(runs)] == ["0.3", "0.001"]
