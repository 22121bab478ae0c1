"""A job imports the data's files again, and other files only if they import one of those."""

import gc
import sys
import weakref
from pathlib import Path

import numpy as np
import pytest

from fedlocal.builders.data import build_dataset
from fedlocal.builders.data_function import DataFunction
from fedlocal.settings.compose import compose
from fedlocal.settings.targets import locate_target
from tests.support.data.splits import RUN, WAYS, number_rows, write_function
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

COMMON = """
import numpy as np
RNG = np.random.RandomState(3)
import torch
SHAPE = 1000, 'wide', torch.device('cpu')
def show(args): print(vars(args))
SIZE = None
def double(factor=2): return factor * SHAPE[0]
def draw(): return RNG.rand()
def get_size(): return SIZE
class Batch: ...
"""
SPLIT = "return cut(common.RNG.permutation(60), noise)"
ONCE = "open('once', 'x').close()"


@pytest.fixture
def start_job(here, monkeypatch):
    """Import and load in the order of a job; return its test rows and what `net.build` returns."""
    monkeypatch.syspath_prepend(here)
    cfg = compose("dataset=own dataset._target_=mine.load").cfg
    (here / "common.py").write_text(COMMON)
    (here / "constants.py").write_text("WIDTH = 1000")

    def start(package="", **settings):
        cfg.dataset = {"_target_": f"{package}mine.load", "validation_fraction": 0} | settings
        function = DataFunction(cfg)
        build = locate_target("model", f"{package}net.build")
        return number_rows(build_dataset(cfg, None, function).x_test), build()

    return start


def write_model(top, result="None", path="net.py"):
    Path(path).write_text(f"print('net runs')\n{top}\ndef build(): return {result}\n")


def list_test_rows(earlier_draws=0):
    generator = np.random.RandomState(3)
    generator.rand(earlier_draws)
    return generator.permutation(60)[40:].tolist()


@pytest.mark.parametrize(
    ("top", "imports", "draws"),
    [
        (ONCE, 1, 0),
        ("import unrelated", 1, 0),
        ("from common import SHAPE, double, np", 3, 0),
        ("import constants; from constants import *", 3, 0),
        ("from common import Batch", 3, 0),
        ("from common import RNG; RNG.rand()", 3, 1),
        ("from common import draw; draw()", 3, 1),
        ("import layers", 3, 1),
        ("__import__('common'.lower()).draw()", 3, 1),
    ],
)
def test_three_jobs_have_the_split_of_a_script(start_job, here, capsys, top, imports, draws):
    write_function(here, "mine", "import common, constants", SPLIT)
    (here / "unrelated.py").touch()
    (here / "layers.py").write_text("import common; common.draw()")
    write_model(top)
    assert [start_job()[0] for _ in range(3)] == [list_test_rows(draws)] * 3
    assert capsys.readouterr().out.count("net runs") == imports


@pytest.mark.parametrize("top", ["", "from common import SHAPE"])
@pytest.mark.parametrize("line", ["import common", "common = __import__('COMMON'.lower())"])
def test_a_helper_that_the_function_imports_starts_anew(start_job, here, top, line):
    write_function(here, "mine", "", f"{line}; {SPLIT}")
    write_model(top)
    assert [start_job()[0] for _ in range(3)] == [list_test_rows()] * 3


@pytest.mark.parametrize("line", ["common.SIZE = 7", "setattr(common, 'SIZE', 7)"])
def test_a_model_reads_the_value_that_its_own_job_has_set(start_job, here, line):
    write_function(here, "mine", "import common", f"if noise == 'torch': {line}\n    {SPLIT}")
    write_model("from common import get_size", "get_size()")
    assert [start_job(noise=one)[1] for one in ("none", "torch", "none")] == [None, 7, None]


def test_a_constant_that_follows_the_seed_is_imported_again(start_job, here):
    write_function(here, "mine", "import common; MEAN = np.random.rand()", SPLIT)
    write_model("from mine import MEAN", "MEAN")
    for seed in (1, 2):
        assert start_job(seed=seed)[1] == np.random.RandomState(seed).rand()


def test_a_model_in_the_package_of_the_data_runs_in_each_job(start_job, here, capsys):
    (package := here / "study").mkdir()
    (package / "__init__.py").touch()
    (here / "common.py").rename(package / "common.py")
    write_function(package, "mine", "from . import common", SPLIT)
    write_model("from .common import SHAPE", path="study/net.py")
    assert [start_job("study.")[0] for _ in range(3)] == [list_test_rows()] * 3
    assert capsys.readouterr().out.count("net runs") == 3


def test_a_file_with_shared_state_that_runs_only_once_warns(start_job, here, caplog):
    write_function(here, "mine", "import common", SPLIT)
    write_model(f"import mine; {ONCE}")
    assert [start_job()[0] for _ in range(3)] == [list_test_rows()] * 3
    assert caplog.text.count("net.build imports the data's files, but cannot be") == 2


def test_a_new_model_may_import_such_a_file(start_job, here, caplog):
    write_function(here, "mine", "import common", SPLIT)
    write_model(f"import mine; {ONCE}")
    write_model("import net", "5", "other.py")
    start_job()
    DataFunction(compose("dataset=own dataset._target_=mine.load").cfg)
    assert locate_target("model", "other.build")() == 5
    assert "cannot be imported again" in caplog.text


@pytest.mark.parametrize("key", ["+dataset.order", "partition"])
@pytest.mark.usefixtures("start_job")
def test_other_code_that_splits_the_data_starts_anew(here, key):
    target = write_function(here, "mine", *WAYS["unseeded"])
    cfg = compose(f"dataset=own {target} {key}._target_=common.draw").cfg
    for _ in range(3):
        DataFunction(cfg)
        assert locate_target(key, "common.draw")() == np.random.RandomState(3).rand()


@pytest.mark.parametrize("top", ["", "import mine"])
def test_the_data_of_an_earlier_import_are_freed(start_job, here, top):
    write_function(here, "mine", *WAYS["own_generator"])
    write_model(top)
    start_job()
    labels = weakref.ref(sys.modules["mine"].LABELS)
    # Only a full collection frees what has survived one.
    gc.collect()
    start_job()
    assert labels() is None


WATCH = """
import pickle, torch, fedlocal
SAVED = []
class Net(torch.nn.Linear):
    def __init__(self, shape, outputs): super().__init__(2, 4)
class Save(fedlocal.Callback):
    def on_round(self, run): SAVED.append(pickle.dumps(run.model))
"""


@pytest.mark.usefixtures("no_sweep_report")
def test_a_callback_collects_the_pickled_models_of_a_stacked_sweep(cli, here):
    target = write_function(here, "mine", *WAYS["own_generator"])
    (here / "net.py").write_text(WATCH)
    own = "model=own model._target_=net.Net +callbacks.save._target_=net.Save"
    sweep = f"{own} lr=0.1,0.2,0.3 rounds=1 hydra/launcher=stacked"
    outcome = cli("-m", *RUN, target, *sweep.split())
    assert outcome.code == 0, outcome.err
    assert len({*sys.modules["net"].SAVED}) == 3
