"""The entries of a record: layers, settings and code, and its file."""

import ast
import importlib
import linecache
import logging
import pickle
from argparse import Namespace
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from omegaconf import OmegaConf
from torch import nn

import fedlocal
from fedlocal import read_runs
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.runs.record.code import digest_user_code
from fedlocal.runs.record.modules import digest_syntax_trees
from fedlocal.runs.record.record import load_record, save_record
from fedlocal.runs.record.values import describe_model_layers
from fedlocal.utils.files.reading import FileRefused
from strategies import fedavg, vrl_sgd

CLIENTS = [(torch.eye(2), torch.arange(2))] * 2
PLACE = Path("run/checkpoint")


def train(method, rounds=1, dropout=0.0, **options):
    torch.manual_seed(options.get("seed", 0))
    model = nn.Sequential(nn.Linear(2, 2), nn.Dropout(dropout))
    return fedlocal.simulate(model, CLIENTS, method, rounds, device="cpu", **options)


def drop(x, args):
    return nn.functional.dropout(x, args.rate)


class Configured(nn.Module):
    def __init__(self, args):
        super().__init__()
        self.args = args
        self.activation = torch.relu
        self.device = torch.device("cuda:1")
        self.scaling = "1/n"
        self.device_dropout = 0.25
        self.weights = Path("weights.pt")
        self._calls = 0

    def forward(self, x):
        return drop(x, self.args)


def test_a_layer_has_the_plain_settings_that_it_uses():
    network = describe_model_layers(Configured(Namespace(rate=0.5, rounds=10)))
    expected = {"class": "Configured", "args.rate": "0.5", "activation": "relu"}
    expected |= {"device_dropout": "0.25", "scaling": "'1/n'"}
    assert network.layers == {"model": expected}
    assert network.private_attributes == {"model._calls": "0"}


def train_tagged(tag, rounds):
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    model.tag = tag
    return fedlocal.simulate(model, CLIENTS, fedavg(0.1, 1), rounds, device="cpu", resume="run")


@pytest.mark.parametrize(("old", "new"), [("1/n", "1/k"), ("a\\b", "a\\c"), ("cpu", "cuda")])
def test_a_resume_notices_any_changed_text_of_a_layer(here, old, new):
    train_tagged(old, 1)
    with pytest.raises(ValueError, match=r"with other layers: model\.tag"):
        train_tagged(new, 2)


@pytest.mark.parametrize("tag", ["1/n", Path("elsewhere"), torch.device("cuda")])
def test_a_record_without_an_attribute_still_matches(here, tag):
    train_tagged(Path("here"), 1)
    assert len(train_tagged(tag, 2).history) == 2


def test_the_folder_of_a_pretrained_model_may_move():
    model = nn.Linear(1, 1)
    before = describe_model_layers(model).layers
    vars(model)["name_or_path"] = "/models/small"
    assert describe_model_layers(model).layers == before


def test_the_record_is_independent_of_internal_names(here, request):
    train(vrl_sgd(0.1, 1), resume="before")
    kind = type(vrl_sgd().correction)
    for key in ("__name__", "__qualname__"):
        request.addfinalizer(partial(setattr, kind, key, getattr(kind, key)))
        setattr(kind, key, "Renamed")
    train(vrl_sgd(0.1, 1), resume="run")
    assert load_record(PLACE) == load_record(Path("before/checkpoint"))


def test_a_method_may_hold_a_logger_and_cycles(here):
    method = fedlocal.Method(0.1, 1)
    method.log = logging.getLogger("mine")
    method.args = Namespace(mu=1, owner=method)
    train(method, resume="run")
    assert len(train(method, 2, resume="run").history) == 2
    method.args.mu = 2
    with pytest.raises(ValueError, match=r"strategy\.args\.mu: 1 -> 2"):
        train(method, 3, resume="run")


class Scaled(nn.Module):
    def __init__(self, args):
        super().__init__()
        self.args = args

    def forward(self, output, target):
        return nn.functional.cross_entropy(output, target) / self.args.warmup_rounds


@pytest.mark.extended
@pytest.mark.parametrize("method", [fedavg(0.1, 1), fedlocal.Method(0.1, 1)])
def test_a_loss_may_hold_the_number_of_rounds(here, method):
    for rounds in (1, 2):
        train(method, rounds, loss=Scaled(Namespace(rounds=rounds, warmup_rounds=1)), resume="run")
    with pytest.raises(ValueError, match=r"run: loss\.args\.warmup_rounds: 1 -> 2; use"):
        train(method, 3, loss=Scaled(Namespace(rounds=3, warmup_rounds=2)), resume="run")


def test_other_layers_only_warn_after_an_upgrade_of_their_library(here, caplog):
    train(fedavg(0.1, 1), resume="run")
    save_record(PLACE, replace(load_record(PLACE), libraries={"torch": "1.0"}))
    train(fedavg(0.1, 1), 2, dropout=0.5, resume="run")
    assert "changes from round 2 on: model.1.p;" in caplog.text


@pytest.mark.extended
def test_a_report_compares_results_from_python(here):
    def list_notes():
        notes = build_report(read_runs([here]), ReportOptions()).comparability_notes
        return [note for note in notes if "pool" in note]

    train(fedavg(0.1, 1), seed=0, resume="0").save("0")
    train(fedavg(0.1, 1), seed=1).save("1")
    assert list_notes() == []
    pickle.loads(pickle.dumps(train(fedavg(0.2, 1), dropout=0.5, seed=2))).save("2")
    assert list_notes() == [
        "means pool runs 0, 1 with run 2, which differ in model.1.p; strategy.inner.lr"
    ]


def digest_cell(monkeypatch, source, name):
    """Run a cell as IPython does, and digest its `loss`."""
    monkeypatch.setitem(linecache.cache, name, (len(source), None, source.splitlines(True), name))
    space = {"__name__": "__main__", "torch": torch, "Namespace": Namespace}
    space["create"] = OmegaConf.create
    exec(compile(source, name, "exec"), space)
    return digest_user_code([space["loss"]], [], ())


@pytest.mark.parametrize(
    ("source", "counts"),
    [
        ("loss = lambda x: x * {}", True),
        ("loss, rounds = lambda x: x, {}", False),
        ("class loss:\n def __call__(self): return {}", True),
        ("class Base:\n scale = {}\nclass loss(Base): pass", True),
        ("@torch.no_grad()\ndef loss(x): return {}", True),
        ("def make(mu): return lambda x: mu * x\nloss = make({})", True),
        ("args = Namespace(mu={}, rounds=1)\ndef loss(x): return args.mu", True),
        ("args = Namespace(mu=1, rounds={})\ndef loss(x): return args.mu", False),
        ("cfg = dict(mu={})\ndef loss(x): return cfg['mu']", True),
        ("weights = torch.tensor([1, {}])\ndef loss(x): return weights * x", True),
        ("cfg = dict(loss=dict(mu={}))\ndef loss(x): return cfg['loss'].get('mu')", True),
        ("cfg = create(dict(a=dict(mu={}), b='???'))\ndef loss(x): return cfg.a.mu", True),
        ("cfg = create(dict(mu=1, rounds={}))\ndef loss(x): return cfg.mu", False),
        ("options = dict(mu={})\ndef loss(x): return x(**options)", True),
        ("huber = torch.nn.HuberLoss(delta={})\ndef loss(x): return huber(x, x)", True),
        ("nll = torch.nn.NLLLoss(torch.ones(2) * {})\ndef loss(x): return nll(x, x)", True),
        ("net = torch.nn.Linear(1, {})\ndef loss(x): return net(x)", False),
        ("class A:\n def f(self): return self.mu\na = A()\na.mu = {}\nloss = a.f", True),
        ("from functools import partial\nloss = partial(lambda k: k, k={})", True),
        ("table = dict(a=lambda: {})\ndef loss(x): return table[x]()", True),
        ("mu = {}\nloss = lambda x, mu=mu: x * mu", True),
        ("seen = dict(h={})\ndef keep(x): seen['h'] = x\ndef loss(): keep(seen['h'])", False),
        ("args = Namespace(mu={})\nclass loss:\n def f(self): self.mu = args.mu", True),
        ("class A:\n mu = {}\nclass loss:\n def f(self): self.mu = A.mu", True),
        ("class A:\n seen = [{}]\nclass loss(A):\n def f(self): self.seen.append(1)", False),
        ("class A:\n def f(self): self.n += 1\na = A()\na.n = {}\nloss = a.f", False),
        ("class A:\n def f(self): self.n += 1\na = A()\na.n = {}\nloss = lambda: a.f()", False),
        ("steps = [1, {}]\ndef loss(x): return x in steps", True),
        ("seen = [{}]\ndef loss(x): seen.append(x)", False),
        ("calls = {}\ndef loss(x):\n global calls\n calls += 1", False),
        ("x = {}\ndef loss(x): return x", False),
        ("place = 'cuda:{}'\ndef loss(x): return x.to(place)", True),
        ("device_smoothing = {}\ndef loss(x): return x * device_smoothing", True),
        ("profile = 'a/{}'\ndef loss(x): return profile", True),
        ("place = torch.device('cuda:{}')\ndef loss(x): return x.to(place)", False),
        ("from pathlib import Path\nplace = Path('{}')\ndef loss(x): return place", False),
    ],
)
def test_edits_in_a_notebook(monkeypatch, source, counts):
    first, second = (digest_cell(monkeypatch, source.format(at), f"<cell {at}>") for at in (1, 2))
    assert first and "unknown" not in first.values()
    assert (first != second) == counts


def test_source_that_cannot_be_read_is_unknown():
    loss = eval("lambda x: x", {"__name__": "__main__"})
    assert digest_user_code([loss], [], ()) == {"<lambda> in the script": "unknown"}


def test_the_digest_of_source_is_the_same_in_every_version_of_python():
    source = "class A(B):\n def f(x, /, *y, z=1): return f'{x!r:>{z}} {y=}' 'é', {**y}, x[1:]"
    assert digest_syntax_trees([ast.parse(source)]) == "41ab49a73dc89876"


def test_a_file_that_is_edited_after_its_import_matches_neither_version(here, monkeypatch):
    monkeypatch.syspath_prepend(here)
    (here / "edited.py").write_text("A = 1\n")
    module = importlib.import_module("edited")
    digests = [digest_user_code([module], [], ())]
    (here / "edited.py").write_text("A = 22\n")
    digests.append(digest_user_code([module], [], ()))
    digests.append(digest_user_code([importlib.reload(module)], [], ()))
    assert len({one["edited.py"] for one in digests}) == 3


def test_a_package_that_computes_its_imports_counts_as_a_whole(here, monkeypatch):
    monkeypatch.syspath_prepend(here)
    (here / "rules").mkdir()
    (here / "rules/__init__.py").write_text("load = lambda name: import_module(f'rules.{name}')")
    (here / "rules/median.py").touch()
    assert [*digest_user_code([], ["rules.load"], ())] == ["rules/__init__.py", "rules/median.py"]


INSTALLED = """
import fedlocal
import other_library

class Counter:
    def __init__(self):
        self._seen = {}

class Mine(fedlocal.Method):
    def setup_server(self, server):
        server.state["counter"] = Counter()

    def aggregate(self, server, replies):
        seen = server.state["counter"]._seen
        seen[len(seen)] = True
        super().aggregate(server, replies)
        server.model[0].bias.data.fill_(len(seen))
"""


def test_the_package_of_an_installed_method_is_the_users(here, monkeypatch):
    (folder := here / "site-packages").mkdir()
    (folder / "installed_method.py").write_text(INSTALLED)
    (folder / "other_library.py").touch()
    monkeypatch.syspath_prepend(folder)
    method = importlib.import_module("installed_method").Mine(0.1, 1)
    train(method, 2, resume="run")
    assert train(method, 3, resume="run").model[0].bias.tolist() == [3, 3]
    assert [*load_record(PLACE).code] == ["installed_method.py"]


def test_the_file_opens_as_editors_save_it_and_damage_is_named(here):
    train(fedavg(0.1, 1), resume="run")
    record = load_record(PLACE)
    file = PLACE / "record.json"
    text = file.read_text()
    for encoding in ("utf-8-sig", "utf-16"):
        file.write_text(text, encoding=encoding, newline="\r\n")
        assert load_record(PLACE) == record
    for damaged in ("", "[]", text[:-9], text.replace("Dropout", "Dropin")):
        file.write_text(damaged)
        with pytest.raises(FileRefused, match=r"record\.json.*remove it"):
            load_record(PLACE)
