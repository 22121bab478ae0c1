"""The baselines of a sweep train with the optimizer, length and schedule of its methods."""

import json
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace

import pandas as pd
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

import fedlocal
from fedlocal.builders.client_optimizer import unwrap_optimizer
from fedlocal.builders.components import build_configured_strategy
from fedlocal.cli.sweeps.baselines import add_baselines
from fedlocal.settings.compose import compose
from fedlocal.settings.composer import compose_run
from fedlocal.settings.hydra_state import extend_hydra
from fedlocal.settings.per_strategy import select_own_overrides
from fedlocal.slots.inner import LARS, SGD, Adam, AdamW, Momentum, Muon
from fedlocal.slots.inner.adamw import LayeredAdamW
from strategies import fedavg
from tests.support.large_cohorts import as_if_large
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

QUICK = ("device=cpu", "model=logistic", "K=2", "H=2", "steps=4", "baselines=true")


def composed(job):
    extend_hydra()
    return compose_run(job)


@pytest.fixture
def baselines(here):
    """Return the configurations of a job's baselines, and the sweep's lines."""

    def add(line):
        job = line.split()
        jobs, lines = add_baselines([job], composed(["hydra.sweep.dir=none"]), composed)
        return [composed(select_own_overrides(one)) for one in jobs[1:]], lines

    return add


@pytest.mark.parametrize(
    ("line", "right"),
    [
        ("fedavg inner=adam", Adam(0.001)),
        (
            "fedavg inner=adamw inner.eps=0.1 lr=0.02 strategy.weight_decay=0.3",
            AdamW(0.02, eps=0.1, weight_decay=0.3),
        ),
        ("fedavg strategy.momentum=0.9 strategy.lr=0.01", Momentum(0.01, momentum=0.9)),
        ("fedsam strategy.weight_decay=0.3", SGD(0.1, weight_decay=0.3)),
        ("bmuf strategy.local_momentum=0.5", Momentum(0.1, momentum=0.5)),
        # This momentum is the server's.
        ("power_sgd strategy.momentum=0.5", SGD(0.1)),
        ("diloco", AdamW(0.001, betas=(0.9, 0.95), weight_decay=0.1)),
        ("diloco inner=sgd inner.momentum=0.5", Momentum(0.001, momentum=0.5, weight_decay=0.1)),
        (
            "diloco strategy.decayed=matrices",
            LayeredAdamW(0.001, betas=(0.9, 0.95), weight_decay=0.1, decayed="matrices"),
        ),
        ("diloco inner=muon", Muon(0.001, betas=(0.9, 0.95), weight_decay=0.1)),
        ("muloco", Muon(0.001, betas=(0.9, 0.95), weight_decay=0.1, momentum=0.9, nesterov=False)),
        ("fedavg +per_strategy.fedavg.inner=adam +per_strategy.fedavg.lr=0.02", Adam(0.02)),
        ("fedavg +per_strategy.fedavg.lr=0.02", SGD(0.1)),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_baselines_have_the_clients_optimizer(line, right, baselines):
    found, lines = baselines(f"strategy={line}")
    assert [unwrap_optimizer(build_configured_strategy(cfg).inner) for cfg in found] == [
        right,
        right,
    ] and not lines


def with_lars(lr, **_):
    return replace(fedavg(), inner=LARS(lr))


def test_a_tuned_baseline_keeps_its_settings(baselines):
    (pooled, alone), _ = baselines("strategy=diloco +per_strategy.pooled.lr=0.3")
    assert (
        build_configured_strategy(pooled).inner == SGD(0.3)
        and type(build_configured_strategy(alone).inner) is AdamW
    )


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (f"fedavg strategy._target_={__name__}.with_lars", "use SGD, because"),
        ("adacomm stop_at_steps=false", "another number of local steps"),
        ("diloco +per_strategy.pooled.lr=0.3", "differs from that of strategy=diloco in inner"),
    ],
    ids=["optimizer", "length", "tuned"],
)
def test_a_sweep_says_what_it_cannot_match(line, said, baselines):
    assert said in "".join(baselines(f"strategy={line}")[1])


def test_adacomm_takes_the_default_steps_like_its_baselines(baselines):
    assert baselines("strategy=adacomm")[1] == []


@pytest.mark.parametrize(
    "line", ["exponential", "step rate.at=[3,7]", "inverse_time", "cosine rate.rounds=12"]
)
def test_pooled_has_the_methods_rate_at_the_start_of_each_round(line, baselines):
    line = f"strategy=fedavg steps=50 H=5 rate={line}"
    method, pooled = (
        build_configured_strategy(cfg).inner for cfg in (compose(line).cfg, baselines(line)[0][0])
    )
    ours = [pooled.rates(5 * at, 5 * at, 1)[0] for at in range(10)]
    assert ours == pytest.approx([method.rates(at, 5 * at, 5)[0] for at in range(10)], rel=1e-12)


def test_a_stated_drop_after_short_rounds_falls_on_the_same_step(baselines):
    line = "strategy=post_local_sgd +per_strategy.post_local_sgd.rounds=22 rate=step rate.at=[20]"
    (pooled, _), _ = baselines(line)
    assert (pooled.rounds, pooled.rate.at) == (40, [20])


@pytest.mark.parametrize("is_large", [False, True])
def test_pooled_adam_is_adam_on_all_examples(is_large):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(3, 4, generator=generator).double()
    # A client's examples are equal, so that each of its batches gives its full gradient.
    clients = [(x[k].repeat(n, 1), torch.full((n,), k)) for k, n in enumerate((2, 9, 30))]
    model = torch.nn.Linear(4, 3).double()
    plain, strategy = (
        deepcopy(model),
        build_configured_strategy(compose("strategy=pooled inner=adam").cfg),
    )
    optimizer = torch.optim.Adam(plain.parameters())
    inputs, targets = (torch.cat(part) for part in zip(*clients, strict=True))
    for _ in range(5):
        optimizer.zero_grad()
        cross_entropy(plain(inputs), targets).backward()
        optimizer.step()
    with as_if_large() if is_large else nullcontext():
        result = fedlocal.simulate(model, clients, strategy, 5, 4, device="cpu", dtype=x.dtype)
    assert (result.params - parameters_to_vector(plain.parameters())).abs().max() < 1e-12


def summaries(folder):
    return [json.loads(path.read_text()) for path in sorted(folder.glob("*/summary.json"))]


@pytest.mark.usefixtures("no_sweep_report")
def test_rounds_of_an_experiment_give_all_the_same_local_steps(cli, here):
    (here / "conf/experiment").mkdir(parents=True)
    (here / "conf/experiment/mine.yaml").write_text("# @package _global_\nrounds: 3\n")
    line = "--config-dir=conf", "experiment=mine", *QUICK[:4], "baselines=true", "hydra.sweep.dir=s"
    assert cli(*line).code == 0
    assert [one["local_steps"] for one in summaries(here / "s")] == [6, 6, 6]


def test_each_optimizer_has_its_baselines_in_one_table(cli, here):
    line = "-m", "strategy=fedavg,diloco", *QUICK, "hydra.sweep.dir=s"
    outcome = cli(*line)
    assert outcome.code == 0, outcome.err
    table = pd.read_csv("s/summary.csv", keep_default_na=False)
    assert sorted(zip(table.strategy, table.inner, strict=True)) == [
        *(("diloco", ""), ("fedavg", ""), ("local_only", ""), ("local_only", "adamw")),
        *(("pooled", ""), ("pooled", "adamw")),
    ]
    assert "6 of 6 runs are in" in cli("resume=s").out


def test_a_condition_that_a_file_gives_the_baselines_is_named(baselines):
    configs, lines = baselines("experiment=reddi_emnist strategy=fedavg")
    assert configs[0].participation < 1
    assert "baseline pooled also runs with the participation that" in " ".join(lines)
    assert not baselines("strategy=fedavg attack=sign_flip participation=0.5")[1]
