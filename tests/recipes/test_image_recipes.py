"""The recipes of published image benchmarks, against the settings in their sources' code."""

import json
from functools import cache
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from hydra.utils import instantiate

from fedlocal.builders.model import build_model_factory
from fedlocal.settings.compose import build_run_metadata, compose
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

FOLDER = ROOT / "conf/experiment"
CIFAR, MNIST, SMALL = (3, 32, 32), (1, 28, 28), (3, 8, 8)
NIID, MOON, FEDNOVA = "niid_bench_cifar10", "moon_cifar10", "fednova_cifar10"
SIMULATOR, PFL, FEDMLB = "fl_simulator_cifar10", "pfl_cifar10", "fedmlb_cifar100"
PFLLIB, REDDI = "pfllib_label_skew", "reddi_emnist"
PUBLISHED = (NIID, MOON, FEDNOVA, SIMULATOR, FEDMLB, PFLLIB, REDDI)


@cache
def composed(recipe, typed=""):
    data = "dataset.path=DIR" if recipe == REDDI or "dataset=npz" in typed else "dataset.root=DIR"
    return compose(f"experiment={recipe} {typed} {data}")


def written(recipe):
    return yaml.safe_load((FOLDER / f"{recipe}.yaml").read_text())


def swept(recipe):
    """Return the options of each key of the recipe's sweep, without the seeds."""
    params = written(recipe).get("hydra", {}).get("sweeper", {}).get("params", {})
    return {key: options.split(",") for key, options in params.items() if key != "seed"}


def values_of(run):
    record = build_run_metadata(run)["published"]
    assert record["changed"] == []
    return [result["value"] for result in record["results"]]


@pytest.mark.parametrize("recipe", PUBLISHED)
def test_the_sweep_follows_the_protocol_of_every_published_result(recipe):
    grid = swept(recipe)
    jobs = (zip(grid, job, strict=True) for job in product(*grid.values()))
    runs = (composed(recipe, " ".join(map("=".join, job))) for job in jobs)
    stated = [
        value[0] if isinstance(value, list) else value
        for source in written(recipe)["published"]["sources"]
        for cell, value in source["results"].items()
        if "local_sgd" not in cell and not (recipe == NIID and "partition" in cell)
    ]
    assert sorted(value for run in runs for value in values_of(run)) == sorted(stated)


@pytest.mark.parametrize(
    ("recipe", "values"),
    [
        (NIID, [68.2, 62.47]),
        (MOON, [70.71]),
        (FEDNOVA, [67.04]),
        (SIMULATOR, [80.65]),
        (FEDMLB, [41.88, 47.83, 44.52, 49.15]),
        (PFLLIB, [85.85]),
    ],
)
def test_a_single_run_has_published_results_also_from_an_npz_file(recipe, values):
    assert values_of(composed(recipe)) == values_of(composed(recipe, "dataset=npz")) == values


@pytest.mark.parametrize(
    ("typed", "values"),
    [
        ("partition=niid_bench", [68.2]),
        ("partition=niid_bench strategy=fedprox", [67.9]),
        ("partition=niid_bench strategy=scaffold seed=1", [69.8]),
        ("partition=niid_bench strategy=fednova", [66.8]),
        ("partition=iid", [71.32]),
    ],
)
def test_niid_bench_is_comparable_on_its_own_split_and_on_iid_data(typed, values):
    assert values_of(run := composed(NIID, typed)) == values
    assert "incomparable" not in build_run_metadata(run)["published"]


def test_another_split_is_not_comparable():
    assert "one fixed split" in build_run_metadata(composed(NIID))["published"]["incomparable"][0]
    other = composed(NIID, "partition=niid_bench partition.seed=1")
    assert build_run_metadata(other)["published"]["changed"] == ["partition=niid_bench"]


def test_the_alpha_of_fl_simulators_table_is_named_as_a_change():
    record = build_run_metadata(composed(SIMULATOR, "strategy=fedavg partition.alpha=0.3"))[
        "published"
    ]
    assert record["changed"] == ["partition.alpha=0.3"]
    assert "partition.alpha=6, 3 and 1" in record["deviations"][0]


@pytest.mark.parametrize(("momentum", "lr"), [(0, 0.05), (0.9, 0.02)])
def test_fednovas_learning_rate_depends_on_the_momentum(momentum, lr):
    assert composed(FEDNOVA, f"strategy.momentum={momentum}").cfg.strategy.lr == lr


@pytest.mark.parametrize("recipe", [FEDNOVA, FEDMLB])
def test_the_padding_is_black(recipe):
    cfg = composed(recipe).cfg
    black = -np.array(cfg.dataset.normalize.mean) / np.array(cfg.dataset.normalize.std)
    assert [*cfg.augment.fill] == black.round(4).tolist()


@pytest.mark.parametrize(
    ("recipe", "shape", "classes", "count"),
    [
        (NIID, CIFAR, 10, 62_006),
        (MOON, CIFAR, 10, 92_626),
        (FEDNOVA, CIFAR, 10, 9_750_922),
        (SIMULATOR, CIFAR, 10, 11_181_642),
        (PFL, CIFAR, 10, 1_626_442),
        (FEDMLB, CIFAR, 100, 11_220_132),
        (PFLLIB, MNIST, 10, 582_026),
        (PFLLIB, CIFAR, 100, 924_708),
        (REDDI, MNIST, 62, 1_206_590),
    ],
)
def test_the_network_has_the_sources_parameters_and_no_batch_norm(recipe, shape, classes, count):
    with torch.device("meta"):
        model = build_model_factory(composed(recipe).cfg)(shape, classes)
        assert model(torch.zeros(2, *shape)).shape == (2, classes)
    assert sum(tensor.numel() for tensor in model.parameters()) == count
    assert not any("running_mean" in name for name, _ in model.named_buffers())


def our_counts(cfg, classes, each, seed):
    """Return each client's number of examples of each class, [K, classes]."""
    labels = np.arange(classes * each) % classes
    split = instantiate(cfg.partition)(labels, cfg.K, seed=seed)
    return np.array([np.bincount(labels[held], minlength=classes) for held in split])


def capped_counts(clients, alpha, least, classes, each, rng):
    """Deal each class among the clients below the mean size, until all have `least` examples."""
    counts = np.zeros((clients, classes), dtype=int)
    while counts.sum(1).min() < least:
        counts[:] = 0
        for label in range(classes):
            shares = rng.dirichlet([alpha] * clients) * (counts.sum(1) < classes * each / clients)
            ends = (shares.cumsum() / shares.sum() * each).astype(int)
            counts[:, label] = np.diff(ends[:-1], prepend=0, append=each)
    return counts


def assert_same_mean(ours, theirs):
    """Compare two samples [n, ...] within four standard errors."""
    error = np.sqrt(sum(np.var(x, axis=0, ddof=1) / len(x) for x in (ours, theirs)))
    np.testing.assert_array_less(abs(np.mean(ours, axis=0) - np.mean(theirs, axis=0)), 4 * error)


@pytest.mark.parametrize(
    ("recipe", "clients", "alpha", "least", "classes", "each"),
    [
        (NIID, 10, 0.5, 10, 10, 5000),
        (MOON, 10, 0.5, 10, 10, 5000),
        (FEDNOVA, 16, 0.1, 10, 10, 5000),
        (PFLLIB, 20, 0.1, 40, 10, 7000),
        (PFLLIB, 20, 0.1, 40, 100, 600),
    ],
)
def test_capped_splits(recipe, clients, alpha, least, classes, each):
    cfg, rng = composed(recipe).cfg, np.random.default_rng(0)
    ours = np.array([our_counts(cfg, classes, each, seed) for seed in range(20)])
    theirs = [capped_counts(clients, alpha, least, classes, each, rng) for _ in range(20)]
    assert ours.shape[1] == clients and (ours.sum(1) == each).all() and ours.sum(2).min() >= least
    # A share of less than one example is 0 here, and 0 or 1 in the sources.
    assert_same_mean(
        *([(x.sum(1).std(), (x > 1).sum(1).mean()) for x in draws] for draws in (ours, theirs))
    )


@pytest.mark.parametrize(
    ("recipe", "typed", "alpha", "classes"),
    [
        (SIMULATOR, "", 0.6, 10),
        (SIMULATOR, "strategy=fedavg partition.alpha=3", 0.3, 10),
        (SIMULATOR, "strategy=fedavg partition.alpha=1", 0.1, 10),
        (FEDMLB, "", 0.3, 100),
    ],
)
def test_splits_by_class_priors(recipe, typed, alpha, classes):
    cfg, rng = composed(recipe, typed).cfg, np.random.default_rng(0)
    ours = np.array([our_counts(cfg, classes, 50_000 // classes, seed) for seed in range(4)])
    assert (ours.sum(2) == np.full(100, 500)).all()
    theirs = rng.multinomial(500, rng.dirichlet([alpha] * classes, size=200))
    # Later clients find some classes exhausted.
    assert_same_mean((ours[:, :50] > 0).sum(2).ravel(), (theirs > 0).sum(1))


def test_the_iid_split_of_pfl():
    counts = our_counts(composed(PFL).cfg, 10, 5000, seed=0)
    assert (counts.sum(1) == np.full(1000, 50)).all()
    theirs = np.random.default_rng(0).multinomial(50, [0.1] * 10, size=1000)
    assert_same_mean((counts > 0).sum(1), (theirs > 0).sum(1))


def stand_in(shape, count):
    """Write random images, and return the overrides that read them."""
    x = np.random.default_rng(0).integers(256, size=(count + 4, *shape), dtype=np.uint8)
    y = np.arange(count + 4) % 4
    np.savez("a.npz", x_train=x[:count], y_train=y[:count], x_test=x[count:], y_test=y[count:])
    return "dataset=npz", "dataset.path=a.npz"


def assert_two_rounds(outcome):
    assert outcome.code == 0, outcome.err
    assert "has no effect" not in outcome.err
    found = json.loads(Path("run/summary.json").read_text())
    rows = np.genfromtxt("run/metrics.csv", delimiter=",", names=True)
    assert rows["round"][-1] == 2 and np.isfinite(rows["train_loss"][-1])
    for result in found["published"]["results"]:
        assert 0 <= rows[result["metric"]][-1] <= 1
    return found


SHORT = (
    "rounds=2",
    "runtime=loop",
    "checkpoint.every=9",
    "checkpoint.keep=false",
    "hydra.run.dir=run",
)
ONE_STEP = "K=2 period.epochs=1"
WITH_MOMENTUM = "K=2 period.max_epochs=4 strategy.momentum=0.9"
WITH_ADAM = f"{ONE_STEP} participation=1 strategy=fedadam"


@pytest.mark.parametrize(
    ("recipe", "shape", "count", "typed"),
    [
        (NIID, CIFAR, 24, "K=2 strategy=scaffold"),
        (MOON, CIFAR, 24, "K=2"),
        # Their networks have ten million parameters; by default, only FedMLB trains such a one.
        pytest.param(FEDNOVA, CIFAR, 4, WITH_MOMENTUM, marks=pytest.mark.slow),
        pytest.param(SIMULATOR, SMALL, 4, WITH_ADAM, marks=pytest.mark.slow),
        (FEDNOVA, CIFAR, 4, f"{WITH_MOMENTUM} model=lenet5"),
        (SIMULATOR, SMALL, 4, f"{WITH_ADAM} model=mlp ~model.norm ~model.groups"),
        (FEDMLB, SMALL, 4, ONE_STEP),
        (PFL, SMALL, 4, "K=2"),
        (PFLLIB, MNIST, 24, "K=2"),
        (PFLLIB, MNIST, 24, "K=2 strategy=fedrep H=2 model.personal_steps=1"),
    ],
)
def test_two_rounds(cli, recipe, shape, count, typed):
    given = f"experiment={recipe}", *stand_in(shape, count), *typed.split()
    found = assert_two_rounds(cli(*given, *SHORT))
    assert recipe == PFL or "rounds=2" in found["published"]["changed"]


@pytest.mark.parametrize("strategy", ["fedavg", "fedyogi"])
def test_two_rounds_on_leaf_files(cli, here, strategy):
    rng = np.random.default_rng(0)
    for part in ("train", "test"):
        users = {name: {"x": rng.random((3, 784)).tolist(), "y": [0, 5, 61]} for name in "abc"}
        content = {"users": [*users], "num_samples": [3] * 3, "user_data": users}
        (here / part).mkdir()
        (here / part / "data.json").write_text(json.dumps(content))
    given = f"experiment={REDDI}", f"dataset.path={here}", f"strategy={strategy}"
    record = assert_two_rounds(cli(*given, *SHORT))["published"]
    if strategy == "fedavg":
        assert record["changed"] == ["rounds=2"]
        assert "another version of the data" in record["incomparable"][0]
