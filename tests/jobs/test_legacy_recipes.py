"""Runs that began with a recipe before it was repaired continue with the earlier recipe."""

import json
import shutil

import numpy as np
import pytest

from fedlocal.config.compose import compose
from fedlocal.report.runs import read_run
from fedlocal.report.selection.groups import group_runs
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture
from tests.support.versions import as_written_by

pytestmark = pytest.mark.extended

SMALL = "dataset=npz dataset.path=images.npz model=logistic K=4 participation=1".split()
ONE_CELL = {
    "fednova_cifar10": ("strategy.momentum=0", "period.max_epochs=null"),
    "fl_simulator_cifar10": ("partition.alpha=6",),
}


@pytest.fixture(autouse=True)
def images(here):
    x = np.random.default_rng(0).integers(256, size=(80, 3, 8, 8), dtype=np.uint8)
    np.savez("images.npz", x_train=x, y_train=np.arange(80) % 4, x_test=x, y_test=np.arange(80) % 4)


def as_release_4(folder, *records):
    """Make a run of a legacy recipe look as if release 0.4 had written it."""
    for path in (folder / "origin.json", *(folder / ".hydra").iterdir(), *records):
        path.write_text(path.read_text().replace("legacy/", ""))
    as_written_by(folder, "0.4.0", 4)


def summary_in(folder):
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.parametrize("name", ["fl_simulator_cifar10", "pfl_cifar10"])
def test_a_run_resumes_as_it_began(cli, here, summary, name):
    earlier = f"experiment=legacy/{name}", *SMALL
    expected = summary(*earlier, "rounds=3", name="whole")["params_sha256"]
    summary(*earlier, "rounds=1", name="a")
    as_release_4(here / "a")
    shutil.copytree(here / "a", here / "b")
    assert cli("resume=a", "rounds=3").code == 0
    for rounds in (2, 3):
        assert cli(f"experiment={name}", *SMALL, f"rounds={rounds}", "hydra.run.dir=b").code == 0
    for resumed in map(summary_in, (here / "a", here / "b")):
        assert resumed["params_sha256"] == expected and "published" not in resumed
    assert summary(f"experiment={name}", *SMALL, "rounds=1")["choices"]["experiment"] == name


def test_jobs_that_had_not_begun_use_the_earlier_recipe(cli, here):
    sweep = "-m", "experiment=legacy/pfl_cifar10", *SMALL, "rounds=1", "seed=0,1"
    assert cli(*sweep, "hydra.sweep.dir=s").code == 0
    expected = summary_in(here / "s/1")
    shutil.rmtree(here / "s/1")
    as_release_4(here / "s/0", here / "s/multirun.yaml")
    outcome = cli("resume=s")
    assert outcome.code == 0, outcome.err
    for key in ("params_sha256", "choices"):
        assert summary_in(here / "s/1")[key] == expected[key]


@pytest.mark.usefixtures("no_sweep_report")
def test_a_sweep_of_stich_speedup_from_0_5_keeps_its_setting(cli, here):
    (here / "rows").write_text("".join(f"{n % 2} 1:{n / 40} 2:{n % 3}\n" for n in range(40)))
    small = "dataset.path=rows K=2 H=4 batch_size=1 lr=0.1 steps=8 seed=0,1".split()
    small.append("checkpoint.every=1")
    assert cli("-m", "experiment=legacy/stich_speedup", *small, "hydra.sweep.dir=s").code == 0
    expected = summary_in(here / "s/1")
    shutil.rmtree(here / "s/1")
    as_release_4(here / "s/0", here / "s/multirun.yaml")
    as_written_by(here / "s/0", "0.5.0", 5)
    assert cli("resume=s").code == 0
    assert summary_in(here / "s/1")["params_sha256"] == expected["params_sha256"]
    assert summary_in(here / "s/1")["sim_seconds"] == pytest.approx(8 + 2 * 4 / 25)
    assert cli("-m", "experiment=stich_speedup", *small, "hydra.sweep.dir=new").code == 0
    assert summary_in(here / "new/1")["sim_seconds"] == 8 + 2 * 2 * 25


def test_stich_speedup_takes_other_models_and_data():
    cfg = compose("experiment=stich_speedup model=mlp dataset=mnist dataset.root=DIR").cfg
    assert "bias" not in cfg.model and "test_fraction" not in cfg.dataset
    assert cfg.model.l2 == 2e-5


# The legacy recipe, a strategy that it changes, and a key that release 0.5 lacked.
REPAIRED = [
    ("niid_bench_cifar10", "scaffold", "strategy.form"),
    ("fednova_cifar10", "fednova", "strategy.form"),
    ("reddi_emnist", "fedadam", "strategy.bias_correction"),
    ("reddi_emnist", "fedyogi", "strategy.bias_correction"),
    ("fedmlb_cifar100", "fedavg", "partition.per_example"),
    ("fl_simulator_cifar10_v5", "fedsmoo", "strategy.decay_in_sam"),
    ("pfllib_label_skew", "fedala", None),
]
# A second resume reads what the first one has stored, in the same way for most recipes.
RESUMED_TWICE = ("niid_bench_cifar10", "fl_simulator_cifar10_v5")


@pytest.mark.parametrize(
    ("legacy", "strategy", "added", "resumes"),
    [
        *((*row, 1) for row in REPAIRED if row[0] not in RESUMED_TWICE),
        *(
            pytest.param(*row, 2, marks=[] if row[0] in RESUMED_TWICE else [pytest.mark.slow])
            for row in REPAIRED
        ),
    ],
)
@pytest.mark.usefixtures("no_sweep_report")
def test_a_sweep_of_release_5_resumes_as_it_began(
    cli, here, summary, legacy, strategy, added, resumes
):
    name = legacy.removesuffix("_v5")
    settings = *SMALL, f"strategy={strategy}", "batch_size=8", "rounds=2"
    sweep = "-m", f"experiment=legacy/{legacy}", *settings, "seed=0,1", "hydra.sweep.dir=s"
    assert cli(*sweep, *ONE_CELL.get(name, ())).code == 0
    expected = [summary_in(here / "s" / job)["params_sha256"] for job in "01"]
    shutil.rmtree(here / "s/1")
    (here / "s/0/summary.json").unlink()
    origin = json.loads((path := here / "s/0/origin.json").read_text())
    if added:
        group, key = added.split(".")
        del origin["config"][group][key]
    path.write_text(json.dumps(origin))
    for file in (path, *here.glob("s/0/.hydra/*"), here / "s/multirun.yaml"):
        file.write_text(file.read_text().replace(f"legacy/{legacy}", name))
    as_written_by(here / "s/0", "0.5.0", 5)
    for _ in range(resumes):
        outcome = cli("resume=s")
        assert outcome.code == 0, outcome.err
        assert [summary_in(here / "s" / job)["params_sha256"] for job in "01"] == expected
    assert summary(f"experiment={name}", *settings)["params_sha256"] != expected[0]


def test_a_users_target_gets_the_settings_of_release_5():
    target = f"strategy._target_={__name__}.build_own"
    assert "form" not in compose(f"experiment=fednova_cifar10 {target}").cfg.strategy
    assert compose(f"strategy=fedala {target}").cfg.strategy.weight_steps == 1
    typed = f"experiment=fednova_cifar10 {target} strategy.form=flower"
    assert compose(typed).cfg.strategy.form == "flower"


def build_own(**settings):
    raise NotImplementedError


def test_runs_from_before_a_key_was_added_group_with_later_runs(here, summary):
    for seed in (0, 1):
        summary("K=2", "rounds=1", f"seed={seed}", name=str(seed))
    earlier = summary_in(here / "0") | {"format": 4}
    del earlier["config"]["partition"]["self_balancing"]
    (here / "0/summary.json").write_text(json.dumps(earlier))
    (here / "0/SHA256SUMS").unlink()
    assert len(group_runs([read_run(here / name, name) for name in "01"])) == 1
