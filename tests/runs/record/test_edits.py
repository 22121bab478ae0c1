"""One table of ordinary edits between two runs, through every entry point and kind of method."""

import importlib
import linecache
import runpy
import sys
from itertools import product
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest

from fedlocal.jobs import provenance
from fedlocal.report.command import main as report
from fedlocal.runs.record.record import load_record
from fedlocal.settings.errors import ConfigError
from tests.support.flower.saved_models import run_flower

pytestmark = pytest.mark.extended

MINE = '''
import dataclasses
from pathlib import Path
import torch
from torch import nn
import fedlocal
import strategies
import utils
from fedlocal.slots.outer import OuterSGD
from tools import activate

SMOOTHING = 0.1

def scale_output(layer, inputs, output):
    return output * 1.0

class Net(nn.Module):
    """A network."""

    def __init__(self, input_shape, num_outputs):
        super().__init__()
        self.body = utils.create_body(input_shape[0])
        self.head = nn.Linear(self.body[0].out_features, num_outputs)
        self.head.register_forward_hook(scale_output)
        self.source = Path(__file__)

    def forward(self, x):
        return self.head(activate(self.body(x)))

def read_weight():
    import late
    return late.WEIGHT

def loss(output, target):
    return read_weight() * nn.functional.cross_entropy(output, target, label_smoothing=SMOOTHING)

class Mine(fedlocal.Method):
    def aggregate(self, server, replies):
        super().aggregate(server, [*replies][:2])

class Outer(OuterSGD):
    def bind(self, spec):
        return [self][:2][0]

hooks = Mine

def slots(lr, period):
    return dataclasses.replace(strategies.fedavg(lr, period), outer=Outer())

def plot():
    return "curves"

if __name__ == "__main__":
    TITLE = "first"
'''
CALL = """
import data
torch.manual_seed(0)
x, y = data.draw()
fedlocal.simulate(
    Net((3,), 2), [(x[:8], y[:8]), (x[8:], y[8:])], {kind}({lr}, 1), {rounds}, {batch_size}, loss,
    seed={seed}, runtime="loop", device="cpu", resume="run", progress=False,
)
"""
FILES = {
    "mine.py": MINE,
    "utils.py": """
from torch import nn

def create_body(size):
    return nn.Sequential(nn.Linear(size, 4), nn.BatchNorm1d(4), nn.ReLU(), nn.Dropout(0.0))
""",
    "tools/__init__.py": "from .functions import activate\n",
    "tools/functions.py": "from . import numbers\ndef activate(x):\n    return x * numbers.GAIN\n",
    "tools/numbers.py": "GAIN = 1.0\n",
    "tools/unused.py": "COLOR = 'red'\n",
    "late.py": "WEIGHT = 1.0\n",
    "plots.py": "COLOR = 'red'\n",
    "data.py": """
import torch

def draw():
    return torch.arange(48.0).view(16, 3).sin(), torch.arange(16) % 2
""",
    "settings.txt": "lr=0.1 batch_size=4 seed=0",
}
COMMAND = (
    "model=own model._target_=mine.Net loss=own loss._target_=mine.loss dataset=npz"
    " dataset.path=data.npz partition=iid K=2 H=1 runtime=loop device=cpu"
)
ENTRIES = "command", "sweep", "flower", "simulate", "script"


class Edit(NamedTuple):
    """effect: "quiet", "refused", or "named" for an edit of the file that may be the script.

    entry: Part of the message. in_script: That part if mine.py is the script; "" if it is quiet.
    """

    file: str
    old: str
    new: str
    effect: str = "quiet"
    entry: str = ""
    in_script: str = ""


def edit_mine(old, new, in_script):
    return Edit("mine.py", old, new, "named", "mine.py", in_script)


def edit_import(file, old, new):
    return Edit(file, old, new, "refused", file)


def edit_layer(old, new, entry):
    return Edit("utils.py", old, new, "refused", f"model.body.{entry}")


EDITS = {
    "more rounds": Edit("mine.py", "", ""),
    "moved folder": Edit("mine.py", "", ""),
    "another Python": Edit("mine.py", "", ""),
    "comment": Edit("mine.py", "x):\n", "x):\n        # The forward pass.\n"),
    "docstring": Edit("mine.py", "A network.", "A small network."),
    "line breaks": Edit("mine.py", "(self.body(x))", "(\n  self.body(x),\n)"),
    "line endings": Edit("mine.py", "\n", "\r\n"),
    "quotes": Edit("mine.py", '"curves"', "'curves'"),
    "main block": Edit("mine.py", '"first"', '"second"'),
    "comment in an import": Edit("utils.py", "import nn", "import nn  # layers"),
    "byte order mark": Edit("late.py", "WEIGHT", "\ufeffWEIGHT"),
    "unrelated file": Edit("plots.py", "red", "blue"),
    "unused file of a package": Edit("tools/unused.py", "red", "blue"),
    "imported module": edit_import("utils.py", "import nn", "import nn\nFIXED = True"),
    "module of a package": edit_import("tools/functions.py", "x *", "x +"),
    "import of an import": edit_import("tools/numbers.py", "1.0", "2.0"),
    "import in a function": edit_import("late.py", "1.0", "2.0"),
    "new import": Edit("late.py", "WEIGHT", "import plots\nWEIGHT", "refused", "late.py"),
    "forward": edit_mine("self.body(x)", "self.body(-x)", "Net.forward in the script"),
    "hook of a layer": edit_mine("output * 1.0", "output * 0.5", "scale_output in the script"),
    "hook of the method": edit_mine("[:2]", "[:1]", " in the script"),
    "loss": edit_mine("read_weight() *", "read_weight() +", "loss in the script"),
    "helper of the loss": edit_mine("late.WEIGHT", "late.WEIGHT / 2", "read_weight in the script"),
    "constant": edit_mine("SMOOTHING = 0.1", "SMOOTHING = 0.2", "the value of SMOOTHING"),
    "unused function": edit_mine('"curves"', '"bars"', ""),
    "dropout": edit_layer("Dropout(0.0)", "Dropout(0.8)", "3.p: 0.0 -> 0.8"),
    "activation": edit_layer("ReLU", "Sigmoid", "2: ReLU -> Sigmoid"),
    "momentum": edit_layer("1d(4)", "1d(4, momentum=0.5)", "1.momentum: 0.1 -> 0.5"),
    "width": edit_layer("4)", "5)", "0.out_features: 4 -> 5"),
    "added layer": edit_layer("(0.0)", "(0.0), nn.Tanh()", "4: none -> Tanh"),
    "removed layer": edit_layer(", nn.Dropout(0.0)", "", "3: Dropout -> none"),
    "data": Edit("data.py", "sin", "cos", "refused", "data"),
    "learning rate": Edit("settings.txt", "lr=0.1", "lr=0.2", "refused", "lr: 0.1 -> 0.2"),
    "batch size": Edit("settings.txt", "size=4", "size=2", "refused", "batch_size: 4 -> 2"),
    "seed": Edit("settings.txt", "seed=0", "seed=1", "refused", "seed: 0 -> 1"),
}
# A sweep gives other settings a new job.
CASES = [
    (name, entry, kind)
    for name, entry, kind in product(EDITS, ENTRIES, ("slots", "hooks"))
    if not (entry == "sweep" and EDITS[name].file == "settings.txt")
]
# The entry points share the comparison of files, so most edits go through the quick ones.
QUICK = {
    ("more rounds", "flower", "slots"),
    ("moved folder", "sweep", "slots"),
    ("another Python", "flower", "hooks"),
    ("comment", "script", "slots"),
    ("line endings", "script", "hooks"),
    ("quotes", "script", "hooks"),
    ("main block", "script", "slots"),
    ("comment in an import", "simulate", "hooks"),
    ("byte order mark", "command", "hooks"),
    ("unrelated file", "simulate", "hooks"),
    ("imported module", "command", "hooks"),
    ("module of a package", "simulate", "slots"),
    ("hook of a layer", "command", "slots"),
    ("loss", "flower", "hooks"),
    ("helper of the loss", "flower", "slots"),
    ("constant", "sweep", "hooks"),
    ("constant", "simulate", "slots"),
    ("unused function", "command", "hooks"),
    ("data", "simulate", "hooks"),
    ("learning rate", "flower", "slots"),
    ("batch size", "script", "hooks"),
    ("seed", "command", "hooks"),
}
SAMPLED = [case if case in QUICK else pytest.param(*case, marks=pytest.mark.slow) for case in CASES]


@pytest.fixture
def project(cli, here, monkeypatch, caplog):
    """Return a function that runs as a new process would, and returns its refusal and output."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (here / "first/tools").mkdir(parents=True)
    monkeypatch.chdir(here / "first")
    for name, text in FILES.items():
        Path(name).write_text(text)

    def run(entry, kind, rounds, more=""):
        for name in [*sys.modules]:
            if name.partition(".")[0] in ("mine", "utils", "tools", "late", "plots", "data"):
                del sys.modules[name]
        monkeypatch.syspath_prepend(Path.cwd())
        linecache.clearcache()
        caplog.clear()
        settings = Path("settings.txt").read_text()
        line = f"{COMMAND} strategy=mine.{kind} rounds={rounds} {settings} {more}".split()
        x, y = importlib.import_module("data").draw()
        np.savez("data.npz", x_train=x.numpy(), y_train=y.numpy())
        if entry in ("command", "sweep"):
            place = "hydra.run.dir=run" if entry == "command" else "hydra.sweep.dir=run -m"
            outcome = cli(*line, *place.split())
            return outcome.err if outcome.code else "", outcome.out + outcome.err
        try:
            if entry == "flower":
                run_flower(Path("run").absolute(), line, [{}])
            else:
                call_script(entry, f"{settings} kind={kind} rounds={rounds}", more)
        except (ValueError, ConfigError) as error:
            return str(error), caplog.text
        return "", caplog.text

    return run


def call_script(entry, settings, more):
    head = Path("mine.py").read_bytes() if entry == "script" else b"from mine import *\n"
    call = CALL.format(**dict(one.split("=") for one in settings.split()))
    Path("train.py").write_bytes(head + call.replace("False,", f"False, {more}").encode())
    runpy.run_path(str(Path("train.py").absolute()), run_name="__main__")


def apply_edit(edit):
    text = Path(edit.file).read_text()
    assert edit.old in text
    Path(edit.file).write_bytes(text.replace(edit.old, edit.new).encode())


def expect_effect(edit, entry):
    if edit.effect != "named":
        return edit.effect, edit.entry
    if entry == "script":
        return "refused" if edit.in_script else "quiet", edit.in_script
    return "refused", edit.entry


@pytest.mark.parametrize(("name", "entry", "kind"), SAMPLED)
def test_an_edit_between_two_runs(project, here, monkeypatch, name, entry, kind):
    assert project(entry, kind, 1)[0] == ""
    apply_edit(EDITS[name])
    if name == "moved folder":
        monkeypatch.chdir(here)
        monkeypatch.chdir((here / "first").rename(here / "second"))
    if name == "another Python":
        versions = provenance._read_versions() | {"python": "3.99.0"}
        monkeypatch.setattr(provenance, "_read_versions", lambda: versions)
    is_reused = entry == "sweep" and name != "more rounds"
    refusal, output = project(entry, kind, 1 if is_reused else 2)
    warnings = [line for line in output.splitlines() if "if they affect the results" in line]
    effect, part = expect_effect(EDITS[name], entry)
    assert (bool(refusal), warnings) == (effect == "refused", []), refusal
    assert part in refusal or (entry in ("command", "sweep") and EDITS[name].file in refusal)


def test_a_table_separates_runs_of_other_code(project):
    project("sweep", "hooks", 1)
    apply_edit(EDITS["comment"])
    assert "differ" not in project("sweep", "hooks", 1, "seed=1")[1]
    apply_edit(EDITS["import of an import"])
    assert "other code: tools/numbers.py" in project("sweep", "hooks", 1, "seed=2")[0]
    Path("run").rename("earlier")
    project("sweep", "hooks", 1, "seed=2")
    report(["earlier", "run", "--out", "both"])
    assert "the runs differ in tools/numbers.py" in Path("both/groups.md").read_text()
    assert pd.read_csv("both/groups.csv").code.nunique() == 2
    Path("run").rename("later")
    Path("earlier").rename("run")
    assert project("sweep", "hooks", 1, "seed=2 checkpoint.strict=false")[0] == ""
    assert pd.read_csv("run/groups.csv").n.tolist() == [3]


def test_a_table_names_runs_that_changed_midway(project):
    project("sweep", "slots", 1)
    apply_edit(EDITS["import in a function"])
    output = project("sweep", "slots", 2, "checkpoint.strict=false")[1]
    assert "run 0 resumed after a change of late.py" in output


def test_a_named_module_may_change_if_the_user_says_so(project):
    project("command", "hooks", 1)
    apply_edit(EDITS["loss"])
    refusal, output = project("command", "hooks", 2, "checkpoint.strict=false")
    assert not refusal and "changes from round 2 on: mine.py" in output
    assert load_record(Path("run")).edits == {"mine.py": 2}


def test_a_finished_call_remembers_a_harmless_edit(project):
    project("script", "slots", 1)
    apply_edit(EDITS["loss"])
    assert "other code: loss in the script" in project("script", "slots", 1)[0]
    lenient = "checkpoint=fedlocal.Checkpointing(strict=False)"
    assert "despite changes: loss in the script" in project("script", "slots", 1, lenient)[1]
    assert project("script", "slots", 1) == ("", "")


PRIVATE = "privacy=client privacy.clip=1 privacy.noise=9 privacy.delta=1e-3 checkpoint.keep=true"


@pytest.fixture
def private_project(project):
    pytest.importorskip("dp_accounting")
    apply_edit(Edit("utils.py", "nn.BatchNorm1d(4), ", ""))
    return project


@pytest.mark.parametrize(
    ("entry", "privacy"),
    [
        ("command", PRIVATE),
        ("script", "privacy=fedlocal.ClientPrivacy(clip=1, noise=9, delta=1e-3)"),
    ],
)
def test_a_private_run_is_refused_after_any_edit(private_project, entry, privacy):
    assert private_project(entry, "slots", 1, privacy)[0] == ""
    assert Path("run/checkpoint/state.pt").stat().st_mode & 0o077 == 0
    apply_edit(EDITS["comment"])
    assert private_project(entry, "slots", 2, privacy)[0] == ""
    apply_edit(EDITS["import in a function"])
    assert "other code: late.py" in private_project(entry, "slots", 3, privacy)[0]
    lenient = f"{privacy}, checkpoint=fedlocal.Checkpointing(strict=False)"
    given = lenient if entry == "script" else f"{privacy} checkpoint.strict=false"
    assert "reveal the clients' data" in private_project(entry, "slots", 3, given)[0]
    # The finished run is reused, and still takes no further round.
    assert private_project(entry, "slots", 2, given)[0] == ""
    assert private_project(entry, "slots", 2, privacy)[0] == ""
    assert "private run of other code" in private_project(entry, "slots", 3, privacy)[0]


LENIENT = ", checkpoint=fedlocal.Checkpointing(strict=False)"


@pytest.mark.parametrize(
    ("entry", "privacy", "lenient"),
    [
        ("command", PRIVATE, " checkpoint.strict=false"),
        ("script", "privacy=fedlocal.ClientPrivacy(clip=1, noise=9, delta=1e-3)", LENIENT),
        ("script", "privacy=fedlocal.ExamplePrivacy(clip=1, noise=9, delta=1e-3)", LENIENT),
    ],
)
def test_a_private_run_with_rounds_left_stays_strict(private_project, entry, privacy, lenient):
    assert private_project(entry, "slots", 1, privacy + lenient)[0] == ""
    assert "leave it true" in private_project(entry, "slots", 2, privacy + lenient)[0]


def test_a_private_sweep_grows_after_a_harmless_edit(private_project):
    private_project("sweep", "slots", 1, PRIVATE)
    apply_edit(EDITS["unused function"])
    grown = f"{PRIVATE} seed=0,1 checkpoint.strict=false"
    assert private_project("sweep", "slots", 1, grown)[0] == ""
    assert len(pd.read_csv("run/summary.csv")) == 2 and len(pd.read_csv("run/groups.csv")) == 1


def test_private_rounds_without_a_checkpoint_are_not_repeated_with_other_code(private_project):
    private_project("command", "slots", 1, PRIVATE)
    for name in ("summary.json", "SHA256SUMS", "checkpoint/state.pt"):
        Path("run", name).unlink()
    apply_edit(EDITS["import in a function"])
    for choice in ("", "checkpoint.strict=false", "checkpoint.rerun_stale=true"):
        refusal, _ = private_project("command", "slots", 1, f"{PRIVATE} {choice}")
        assert "private run of other code" in refusal


def test_a_table_only_counts_the_changes_of_private_runs(private_project):
    private_project("sweep", "slots", 1, PRIVATE)
    apply_edit(EDITS["import in a function"])
    Path("settings.txt").write_text("seed=1 lr=0.1 batch_size=4")
    Path("run").rename("earlier")
    private_project("sweep", "slots", 1, PRIVATE)
    report(["earlier", "run", "--out", "both"])
    table = Path("both/summary.md").read_text()
    assert "differ in 1 item of a private record" in table and "late.py" not in table
