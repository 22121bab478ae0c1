"""The default `Method` equals FedAvg under every protocol, and resumes exactly."""

import random
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Day, Markov, Method
from fedlocal.builders.run import build
from fedlocal.rounds import attacks
from fedlocal.runs.local_run import run_to_result
from fedlocal.settings.compose import compose
from fedlocal.slots import compress, sampling
from fedlocal.slots.inner import SGD, Adam, AdamW, Momentum, lr_schedules
from strategies import fedavg
from tests.support.methods.problem import assert_close, draw_examples, drop_times, run
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

SHAPE = 1, 3, 3
CLIENTS = [draw_examples(size, k, SHAPE) for k, size in enumerate((11, 30, 17, 24, 9, 14))]


class Net(nn.Module):
    """Has running statistics, and frozen, tied and unused parameters."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        first, second = nn.Linear(4, 4), nn.Linear(4, 4)
        second.weight, self.unused = first.weight, nn.Parameter(torch.randn(2))
        body = nn.Flatten(), nn.Linear(9, 4).requires_grad_(False), nn.BatchNorm1d(4)
        self.layers = nn.Sequential(*body, first, nn.Tanh(), second, nn.Linear(4, 3))
        self.double()

    def forward(self, x):
        return self.layers(x)


RATES = 0.1, lr_schedules.ExponentialRate(0.1, 0.7), lr_schedules.InverseTimeRate(0.1, 3)
OPTIMIZERS = (
    SGD,
    partial(SGD, weight_decay=0.1),
    partial(Momentum, weight_decay=0.01),
    partial(Momentum, momentum=0.5, nesterov=True),
    partial(Adam, weight_decay=0.1, eps=1e-3),
    partial(AdamW, betas=(0.8, 0.9), eps=1e-3),
)
BAD = {"clients": [1, 4]}
CONDITIONS = {
    "clip_norm": [None, 0.4],
    "participation": [1.0, 0.7, 0.3],
    "sampling": [
        None,
        sampling.Fixed([4, 1, 2]),
        sampling.RoundRobin(),
        sampling.PoissonSampling(),
    ],
    "availability": [None, None, Markov(0.3, 0.5), Day(0.1)],
    "faults": [None, fedlocal.DropOut(0.3)],
    "evaluate": [None, fedlocal.Evaluate(every=2, clients=True, train_examples=20)],
    "guard": [None, fedlocal.Guard("skip")],
    "uplink": [
        None,
        None,
        compress.ErrorFeedback(compress.TopK(0.3)),
        compress.PerLayer(compress.QSGD(4)),
        compress.ErrorFeedback(compress.RandomK(0.5)),
    ],
    "attack": [
        None,
        attacks.NoAttack(),
        attacks.LabelFlip(**BAD, from_round=1),
        attacks.Backdoor(**BAD, size=1),
        attacks.Backdoor(share=0.5, size=1, boost=1),
        attacks.SignFlip(**BAD, from_round=2),
        *(kind(**BAD) for kind in (attacks.ALIE, attacks.IPM, attacks.MinMax)),
        attacks.Mimic(**BAD, warmup=2),
    ],
}


def assert_same_run(found, expected):
    assert_close(found.model.state_dict(), expected.model.state_dict(), 1e-10)
    for ours, theirs in zip(drop_times(found), drop_times(expected), strict=True):
        assert {key: ours.get(key) for key in theirs} == pytest.approx(theirs, abs=1e-10)


# Together they draw every condition, optimizer and rate.
QUICK_SEEDS = 3, 11, 54, 103, 137, 143, 184, 240, 281, 292


@pytest.mark.filterwarnings("ignore:.*unused")
@pytest.mark.parametrize(
    "seed", [n if n in QUICK_SEEDS else pytest.param(n, marks=pytest.mark.slow) for n in range(300)]
)
def test_random_protocols(seed, tmp_path):
    rng = random.Random(seed)
    settings = {key: rng.choice(values) for key, values in CONDITIONS.items()}
    settings |= {"test": draw_examples(30, 9, SHAPE), "seed": seed}
    inner, length = rng.choice(OPTIMIZERS)(rng.choice(RATES)), rng.choice([None, 1])
    uplink = settings.pop("uplink") or compress.Identity()
    built_in = replace(fedavg(0.1, 3, length), inner=replace(inner, buffers="reset"), uplink=uplink)
    train = partial(
        run, Method(0.1, 3, length), Net(), CLIENTS, inner=inner, uplink=uplink, **settings
    )
    whole = train(rounds=4)
    assert_same_run(whole, run(built_in, Net(), CLIENTS, 4, **settings))
    rows, checkpoint = [], fedlocal.Checkpointing(every=2, keep=True)
    for rounds in (2, 4):
        resumed = train(rounds=rounds, resume=tmp_path, checkpoint=checkpoint, on_round=rows.append)
    assert len(rows) == 4
    assert resumed.params.equal(whole.params) and drop_times(resumed) == drop_times(whole)


def test_the_guard_skips_an_update_whose_norm_overflows():
    settings = {"attack": attacks.Gaussian([1], std=1e200), "guard": fedlocal.Guard("skip")}
    assert_same_run(*(run(kind(period=2), **settings) for kind in (Method, fedavg)))


def list_options(group):
    files = sorted((ROOT / "conf" / group).glob("*.yaml"))
    # These need further settings, or images.
    slow = (f"{group}={one.stem}" for one in files if one.stem not in ("own", "stich", "backdoor"))
    return [pytest.param(line, marks=pytest.mark.slow) for line in slow]


@pytest.mark.parametrize(
    "line",
    [
        "strategy.momentum=0.9 strategy.nesterov=true strategy.weight_decay=0.1 rate=cosine"
        " clip_norm=0.5 uplink=powersgd attack=gaussian attack.from_round=2",
        "inner=adamw strategy.weight_decay=0.1 strategy.weights=uniform period=epochs"
        " period.max_epochs=3 rate=inverse_time sampling=poisson participation=0.6",
        *list_options("uplink"),
        *list_options("rate"),
        *list_options("attack"),
    ],
)
def test_commands(line):
    compare_commands(f"dataset=synthetic model=logistic model.init=random K=5 H=3 rounds=3 {line}")


def load_images():
    x, y = draw_examples(200, 0, (3, 6, 6))
    return x, y % 2, x[:20], y[:20] % 2


SLOW_RECIPES = (
    "flamby_heart mcmahan_mnist pfllib_label_skew reddi_emnist moon_cifar10 niid_bench_cifar10"
    " niid_bench_fashion_mnist vrl_sgd_paper fedmlb_cifar100 pfl_cifar10"
)


@pytest.mark.parametrize(
    "recipe",
    [
        "fednova_cifar10",
        "fl_simulator_cifar10",
        *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW_RECIPES.split()),
    ],
)
def test_recipes(recipe):
    compare_commands(
        f"experiment={recipe} dataset=own dataset._target_={__name__}.load_images model=logistic"
        " model.initial_weights=null partition=quantity K=4 participation=0.8 rounds=2"
        " strategy.weights=examples"
    )


@pytest.mark.parametrize(
    "uplink",
    ["topk", pytest.param("qtopk uplink.compressor.sparsifier.ratio=0.1", marks=pytest.mark.slow)],
)
def test_top_k_with_ties(uplink):
    """The digits have constant pixels, whose weights get equal updates."""
    compare_commands(f"K=10 rounds=12 evaluate.every=6 uplink={uplink}")


def compare_commands(line):
    def train(strategy):
        job = build(compose(f"{line} strategy={strategy} dtype=float64 device=cpu").cfg)
        return run_to_result(job.simulation, [], None, None, False)

    assert_same_run(train("fedlocal.Method"), train("fedavg"))
