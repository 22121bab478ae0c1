"""A warm-up before any schedule, and the linear decay, against PyTorch's schedulers."""

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler as schedulers

from fedlocal import read_rows
from fedlocal.builders.components import build_configured_strategy
from fedlocal.builders.run_length import build_lr_schedule
from fedlocal.settings.type_checks import check_config_keys_and_types
from tests.support.strategies_in_conf import composed

RUN = "H=4", "rounds=5", "lr=0.2"
WARMUP = "rate.warmup_steps=6 rate.warmup_first=0.1"
OWN = """
import numpy as np
from fedlocal.slots import Rate

class Halving(Rate):
    def at(self, round_index, first_step, steps):
        return np.full(steps, 0.2 / 2**round_index)

def plain(lr):
    return Halving()

def warm(lr, warmup_steps):
    return lr / warmup_steps
"""


def configure(settings):
    cfg = composed(*RUN, *settings.split())
    check_config_keys_and_types(cfg)
    return cfg


def list_rates(settings):
    rate = build_lr_schedule(configure(settings))
    return np.concatenate([rate.at(index, 4 * index, 4) for index in range(5)])


def list_torch_rates(create):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.2)
    scheduler = create(optimizer)
    rates = []
    for _ in range(20):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


def warm_up(optimizer):
    return schedulers.LinearLR(optimizer, start_factor=0.25, total_iters=5)


def warm_up_and_drop(optimizer):
    drops = schedulers.MultiStepLR(optimizer, [12, 16])
    return schedulers.ChainedScheduler([warm_up(optimizer), drops])


def test_the_linear_decay_is_that_of_torch():
    expected = list_torch_rates(lambda one: schedulers.LinearLR(one, 1.0, 0.1, 20))
    assert list_rates("rate=linear rate.last=0.02") == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(
    ("option", "decay"),
    [
        ("linear", lambda one: schedulers.LinearLR(one, 1.0, 0.0, 14)),
        ("cosine", lambda one: schedulers.CosineAnnealingLR(one, 14)),
    ],
)
def test_a_decay_follows_the_warm_up(option, decay):
    expected = list_torch_rates(warm_up)[:6] + list_torch_rates(decay)[:14]
    assert list_rates(f"rate={option} {WARMUP}") == pytest.approx(expected, rel=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize("method", ["local_sgd", "fedlocal.Method"])
def test_a_run_warms_up_and_drops(cli, here, method):
    given = f"strategy={method} K=2 model=logistic rate=step {WARMUP} hydra.run.dir=run"
    outcome = cli(*RUN, *given.split())
    assert outcome.code == 0, outcome.err
    expected = np.reshape(list_torch_rates(warm_up_and_drop), (5, 4)).mean(axis=1)
    assert [row["lr"] for row in read_rows(here / "run")] == pytest.approx(expected)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("new", "old"),
    [
        ("rate=constant rate.warmup_steps=100 rate.warmup_by_round=true",
         "rate=warmup rate.by_round=true"),
        ("rate=cosine rate.warmup_steps=100 rate.by_round=true",
         "rate=warmup_cosine rate.by_round=true"),
        ("rate=step rate.warmup_steps=0", "rate=step"),
    ],
)  # fmt: skip
def test_the_keys_build_the_released_schedules(new, old):
    assert build_lr_schedule(configure(new)) == build_lr_schedule(configure(old))


def test_an_own_schedule_gets_the_warm_up_unless_it_takes_the_key(tmp_path, monkeypatch):
    (tmp_path / "own_rates.py").write_text(OWN)
    monkeypatch.syspath_prepend(tmp_path)
    given = "rate=constant rate.warmup_steps=2 rate._target_=own_rates."
    assert [*list_rates(given + "plain")[:5]] == [0.1, 0.2, 0.2, 0.2, 0.1]
    assert build_lr_schedule(configure(given + "warm")) == 0.1


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("rate=step rate.warmup_steps=-1", "rate.warmup_steps must be a whole number >= 0"),
        ("rate=step rate.warmup_steps=0.5", "rate.warmup_steps must be a whole number"),
        ("rate=step rate.warmup_steps=2 rate.warmup_first=2", "rate.warmup_first must be a factor"),
        ("rate=warmup rate.warmup_steps=2", "would add a second warm-up"),
    ],
)
def test_an_invalid_warm_up_is_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        build_lr_schedule(configure(settings))


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("rate.warmup_steps=21", "rate.warmup_steps=21 is longer than the run"),
        ("rate.warmup_first=0.1", "rate.warmup_first has no effect"),
    ],
)
def test_a_doubtful_warm_up_is_named(setting, message, caplog):
    build_configured_strategy(configure(f"rate=step {setting}"))
    assert message in caplog.text
