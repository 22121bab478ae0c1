import csv
import gc
import json
import weakref
from collections import Counter
from inspect import signature
from math import isnan
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from fedlocal import read_runs
from fedlocal.builders.model import build_model_factory
from fedlocal.builders.run import build
from fedlocal.jobs import run_files
from fedlocal.models import mlp
from fedlocal.report.figures.plots import draw_training_curves
from fedlocal.report.tabular.csv_files import tabulate_runs
from fedlocal.rounds.attacks import NoAttack
from fedlocal.rounds.extensions.attack import get_attack
from fedlocal.runs.checkpoints.fingerprint import params_sha256
from fedlocal.settings.compose import compose_overrides
from partitions.storage import digest, load_npz
from tests.support.choices import sample
from tests.support.conf_groups import (
    CONF,
    GROUPS,
)
from tests.support.fitted_clocks import write_clock_for
from tests.support.strategies_in_conf import OF_ADAPTERS

COLUMNS = (
    "round local_steps period train_loss test_loss test_accuracy uplink_bytes downlink_bytes"
    " sim_seconds wall_seconds"
).split()
QUICK = ("dataset=quadratic", "K=3", "H=2", "rounds=2")


def only_run(here: Path) -> Path:
    (folder,) = {path.parent for path in here.rglob("summary.json")}
    return folder


def summary_of(folder: Path) -> dict:
    return json.loads((folder / "summary.json").read_text())


def rows_of(folder: Path) -> list[dict[str, str]]:
    with (folder / "metrics.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def composed(*overrides: str):
    return compose_overrides(overrides).cfg


@pytest.mark.extended
def test_metrics_are_cumulative_and_empty_where_not_evaluated(cli, here):
    assert cli("K=3", "H=4", "rounds=5", "evaluate.every=3").code == 0
    rows = rows_of(only_run(here))
    assert set(COLUMNS) <= set(rows[0])
    assert [row["round"] for row in rows] == list("12345")
    assert [row["local_steps"] for row in rows] == ["4", "8", "12", "16", "20"]
    assert {row["period"] for row in rows} == {"4"}
    for key in ("uplink_bytes", "downlink_bytes", "sim_seconds", "wall_seconds"):
        values = [float(row[key]) for row in rows]
        assert values == sorted(set(values)) and values[0] > 0
    # Every third round, and the last.
    for key in ("train_loss", "test_loss", "test_accuracy"):
        assert [bool(row[key]) for row in rows] == [False, False, True, False, True]


@pytest.mark.smoke
def test_run_folder_is_complete_and_fingerprints_match(cli, here, monkeypatch):
    monkeypatch.setattr(run_files, "draw_training_curves", draw_training_curves)
    assert cli("K=3", "H=2", "rounds=2", "seed=4", "model.hidden=[16]").code == 0
    folder = only_run(here)
    summary = summary_of(folder)
    last = rows_of(folder)[-1]
    assert [str(summary[key]) for key in COLUMNS] == [last[key] for key in COLUMNS]
    assert summary["seed"] == 4 and summary["config"]["model"]["hidden"] == [16]
    assert summary["choices"]["strategy"] == "local_sgd"
    assert {"fedlocal", "torch", "numpy", "python"} <= set(summary["versions"])

    assert digest(load_npz(folder / "partition.npz")) == summary["partition_sha256"]
    model = mlp((64,), 10, hidden=[16])
    model.load_state_dict(load_file(folder / "model.safetensors"))
    flat = torch.cat([p.detach().flatten() for p in model.parameters()])
    assert params_sha256(flat) == summary["params_sha256"]
    assert (folder / "curves.png").read_bytes().startswith(b"\x89PNG\r\n")


@pytest.mark.extended
def test_no_accuracy_where_targets_are_no_classes(cli, here):
    assert cli(*QUICK).code == 0
    folder = only_run(here)
    assert {row["test_accuracy"] + row["test_loss"] for row in rows_of(folder)} == {""}
    assert summary_of(folder)["test_accuracy"] is None


@pytest.mark.extended
def test_same_overrides_same_parameters(summary):
    first, again = (summary(*QUICK, name=name)["params_sha256"] for name in "ab")
    other = summary(*QUICK, "dataset.seed=0", "seed=1", name="c")
    assert first == again != other["params_sha256"]


@pytest.mark.smoke
def test_runtimes_agree_in_float64(summary):
    common = ("K=3", "H=4", "rounds=3", "dtype=float64")
    loop, vmapped = (summary(*common, f"runtime={name}", name=name) for name in ("loop", "vmapped"))
    for key in ("train_loss", "test_loss"):
        assert loop[key] == pytest.approx(vmapped[key], abs=1e-12, rel=0)
    assert loop["versions"] == vmapped["versions"]


@pytest.mark.extended
def test_a_strategy_chooses_its_links_and_the_command_line_wins(summary):
    chosen = summary("strategy=double_compression", *QUICK, name="chosen")
    assert (chosen["choices"]["uplink"], chosen["choices"]["downlink"]) == ("topk", "topk")
    given = summary("strategy=double_compression", "uplink=qsgd", *QUICK, name="given")
    assert (given["choices"]["uplink"], given["choices"]["downlink"]) == ("qsgd", "topk")
    assert given["config"]["strategy"]["uplink"]["compressor"]["levels"] == 16
    assert given["uplink_bytes"] > chosen["uplink_bytes"]


@pytest.mark.extended
def test_any_strategy_compresses(summary):
    quantised = summary("strategy=local_sgd", "uplink=qsgd", *QUICK, name="quantised")
    plain = summary(*QUICK, name="plain")
    assert quantised["uplink_bytes"] < plain["uplink_bytes"]
    assert quantised["downlink_bytes"] == plain["downlink_bytes"]


@pytest.mark.extended
def test_redundant_partition_says_so(cli, here):
    outcome = cli(
        "partition=redundant", "partition@partition.base=dirichlet", "partition.base.alpha=0.5",
        "partition.mu=0.3", "K=4", "rounds=1",
    )  # fmt: skip
    assert outcome.code == 0
    summary = summary_of(only_run(here))
    # Four clients each hold 0.3 of the 1437 examples more than their own.
    copies = summary["redundant_examples"]
    assert copies == 4 * round(0.3 * 1437)
    held = np.concatenate([*load_npz(only_run(here) / "partition.npz")])
    shared = sum(count > 1 for count in Counter(held.tolist()).values())
    assert summary["shared_examples"] == shared <= 1437 < len(held) == 1437 + copies
    assert (
        f"{shared} examples are held by more than one client, with {copies} copies" in outcome.out
    )
    assert sum(summary["client_weights"]) == pytest.approx(1437, abs=1e-3)


@pytest.mark.extended
@pytest.mark.parametrize("dataset, model", [("quadratic", "linear"), ("synthetic", "mlp")])
def test_generated_data_choose_their_partition(summary, dataset, model):
    choices = summary(f"dataset={dataset}", "K=3", "rounds=1")["choices"]
    assert (choices["partition"], choices["model"]) == ("natural", model)
    other = composed(f"dataset={dataset}", "partition=iid")
    assert other.partition._target_ == "partitions.iid"


def test_experiment():
    cfg = composed("experiment=vrl_sgd_mnist", "dataset.root=DIR", "K=4")
    assert cfg.strategy._target_ == "strategies.vrl_sgd"
    assert cfg.model._target_ == "fedlocal.models.lenet5"
    assert (cfg.K, cfg.H, cfg.strategy.period, cfg.strategy.lr) == (4, 20, 20, 0.005)


def test_a_job_frees_its_data_without_the_garbage_collector(monkeypatch):
    monkeypatch.setattr("fedlocal.builders.run.GC_THRESHOLD_BYTES", 0)
    gc.disable()
    try:
        job = build(composed("K=2", "rounds=1"))
        data = weakref.ref(job.simulation.clients.x)
        del job
        assert data() is None
    finally:
        gc.enable()


def options(*groups: str) -> list[str]:
    return [f"{group}={path.stem}" for group in groups for path in (CONF / group).glob("*.yaml")]


APART = ("dataset", "experiment", "loss", "model", "partition")
BUILT = [group for group in GROUPS if group not in APART]


PICTURES = ["dataset=digits", "dataset.flat=false", "model=mlp"]

# Strategies that read or keep single layers.
LAYERED = ("fedper", "fedproto", "fedrep", "lg_fedavg", "moon")

# What these options cannot do without.
ADAPTED = [
    "dataset=digits",
    "model=own",
    "model._target_=tests.support.problems.ragged.adapted_classifier",
]
GIVEN = {
    **{f"strategy={name}": ADAPTED for name in OF_ADAPTERS},
    "clock=arrivals": ["clock.path=arrivals.csv", "strategy=fedbuff"],
    "clock=fitted": ["clock.path=clock.json"],
    "clock=trace": ["clock.law.path=trace.csv"],
    "availability=trace": ["availability.path=there.csv"],
    **dict.fromkeys(("outer_rate=step", "outer_rate=cosine", "inner=muon"), ("strategy=diloco",)),
    "period=gaps": ["period.gaps=[1,2]"],
    "rate=stich": ["rate.strong_convexity=0.1", "rate.shift=200"],
    "attack=backdoor": PICTURES,
    "attack=label_flip": ["dataset=digits"],
    "augment=crop_flip": PICTURES,
    "augment=resized_crop": PICTURES,
    "companion=own": ["companion._target_=strategies.ditto"],
    "correction=own": ["correction._target_=fedlocal.slots.correction.NoCorrection"],
    "mixing=own": ["mixing._target_=fedlocal.slots.mixing.Median"],
    "attack=own": ["attack._target_=fedlocal.SignFlip"],
    "sampling=own": ["sampling._target_=fedlocal.slots.sampling.RoundRobin"],
    "availability=own": ["availability._target_=fedlocal.Markov"],
    "strategy=fedbn": ["dataset=digits", "model.batch_norm=true"],
    **{f"strategy={name}": ["dataset=digits"] for name in LAYERED},
    "strategy=own": ["strategy._target_=strategies.local_sgd"],
    "mixing=fltrust": ["dataset=digits", "dataset.validation_fraction=0.1"],
    "partition=own": ["partition._target_=partitions.iid"],
    "model=timm": ["model.name=test_resnet"],
    "model=torchvision": ["model.name=squeezenet1_1"],
    "model=own": ["model._target_=fedlocal.models.mlp"],
    "dataset=own": ["dataset._target_=fedlocal.data.digits"],
    "metrics=own": ["metrics.own._target_=fedlocal.MeanSquaredError"],
}


@pytest.mark.extended
@pytest.mark.parametrize(
    "option",
    [
        *sample(options(*(group for group in BUILT if group != "strategy")), 4),
        # The golden runs build every strategy.
        *sample(options("strategy"), 12),
    ],
)
def test_every_option_builds(option, tmp_path, monkeypatch):
    from fedlocal.builders.run import build

    monkeypatch.chdir(tmp_path)
    # runtime=distributed needs the variables of torchrun.
    monkeypatch.setenv("RANK", "0")
    (tmp_path / "trace.csv").write_text("0.1,0.2\n0.3,0.1\n")
    there = "".join(f"{client},0,100\n" for client in range(9))
    (tmp_path / "there.csv").write_text(f"client,start,end\n{there}")
    events = "".join(f"0,dispatch,{client},2\n0,arrival,{client},2\n" for client in range(9))
    (tmp_path / "arrivals.csv").write_text(f"seconds,event,client,steps\n{events * 2}")
    if option == "clock=fitted":
        plain = build(composed("dataset=quadratic", "K=9"))
        write_clock_for(plain.simulation, tmp_path / "clock.json")
    # A metric needs examples to be tested on.
    tested = ["evaluate.clients=true"] if option.startswith("metrics=") else []
    given = [*GIVEN.get(option, []), *tested]
    job = build(composed("dataset=quadratic", "K=9", "H=2", "rounds=2", option, *given))
    assert len(job.simulation.clients) == 9


def test_none_takes_the_settings_of_the_other_options():
    from fedlocal.builders.run import build

    given = ("attack.share=0.2", "attack.from_round=1", "mixing.f=1", "mixing.before=[bucketing]")
    job = build(composed("attack=none", "mixing=none", *given))
    alone = build(composed())
    assert isinstance(get_attack(job.simulation), NoAttack)
    assert job.simulation.strategy == alone.simulation.strategy


@pytest.mark.extended
@pytest.mark.parametrize("option", options("partition"))
def test_every_partition_builds(option):
    from fedlocal.builders.run import build

    # Only generated data say where each example comes from.
    data = "dataset=synthetic" if option == "partition=natural" else "dataset=digits"
    job = build(composed(data, "K=4", option, *GIVEN.get(option, [])))
    assert len(job.partition.chunks) == 4


@pytest.mark.extended
@pytest.mark.parametrize("option", options("model"))
def test_every_model_instantiates(option):
    if option == "model=causal_lm":
        pytest.skip("it loads a model: test_adapters.py")
    make = build_model_factory(composed(option, *GIVEN.get(option, [])))
    if "num_tokens" in signature(make).parameters:
        shape = (2, 9, 10) if option == "model=gpt" else (2, 10)
        assert make((9,), 10, 30)(torch.zeros(2, 9, dtype=torch.int64)).shape == shape
        return
    shape = (1, 28, 28) if option in ("model=lenet5", "model=cnn") else (3, 32, 32)
    # Some networks are large, and shapes need no values.
    with torch.device("meta"):
        assert make(shape, 10)(torch.zeros(2, *shape)).shape == (2, 10)


@pytest.mark.extended
@pytest.mark.parametrize("option", options("dataset", "experiment"))
def test_every_dataset_and_experiment_composes(option):
    given = GIVEN.get(option, [])
    cfg = composed(option, "++dataset.root=DIR", "++dataset.path=FILE", *given)
    assert cfg.dataset._target_.startswith("fedlocal.data.")


def test_a_diverged_run_leaves_strict_json(cli, here):
    ended = cli(*QUICK, "lr=1e30", "rounds=8", "hydra.run.dir=run")
    assert ended.code == 1 and "ended after round" in ended.err and "a smaller lr" in ended.err

    def refuse(constant):
        raise AssertionError(f"{constant} is not JSON")

    summary = json.loads((here / "run/summary.json").read_text(), parse_constant=refuse)
    assert summary["diverged"] and summary["train_loss"] is None
    assert "a smaller lr" in summary["divergence"] and summary["round"] < 8
    assert (here / "run/curves.png").exists()
    (row,) = tabulate_runs(read_runs([here / "run"]))
    assert isnan(row["train_loss"]) and row["test_accuracy"] is None


def test_a_finite_run_is_not_diverged(summary):
    found = summary(*QUICK)
    assert not found["diverged"] and found["train_loss"] > 0
