"""`strategy=module.Name` on the command line."""

import re
import warnings
from pathlib import Path

import numpy as np
import pytest
from safetensors.torch import load_file

import fedlocal
from fedlocal.cli.failures import shorten_warnings
from fedlocal.settings.compose import compose
from fedlocal.settings.user_modules import working_directory_on_sys_path

pytestmark = pytest.mark.extended

TINY = "dataset=synthetic K=3 H=2 rounds=2".split()
MINE = """
from dataclasses import dataclass

import fedlocal.models
from fedlocal.slots.inner import ExponentialRate
from strategies import fedprox

class Mine(fedlocal.Method):
    def __init__(self, mu=0.0, **settings):
        super().__init__(**settings)
        self.mu = mu

    def aggregate(self, server, replies):
        super().aggregate(server, replies)
        server.log(mu=self.mu, public=0 if server.public is None else len(server.public))

class Alone(fedlocal.Method):
    keeps_models = True

    def broadcast(self, server, client_id):
        return None

class Broken(fedlocal.Method):
    def train(self, client, message):
        return client.model

class Slow(fedlocal.Method):
    def __init__(self, lr=0.001, period=3):
        super().__init__(lr, period)

class Heir(Slow):
    def __init__(self, mu=0.0, **settings):
        super().__init__(**settings)

@dataclass
class Fields(fedlocal.Method):
    lr: float = 0.003

@dataclass
class Long(Fields):
    period: int = 20

class Attribute(fedlocal.Method):
    lr = 0.004

@dataclass
class Scheduled(fedlocal.Method):
    lr: float | ExponentialRate = ExponentialRate(0.04, 0.5)

def gentle(lr=0.02, period=4):
    return fedprox(lr, period)

class Failing(fedlocal.Method):
    def train(self, client, message):
        return message["missing"]

class Rigid(fedlocal.Method):
    def __init__(self, mu=0.0):
        self.mu = mu

def proximal(lr, period, mu=0.0):
    return fedprox(lr, period, mu=mu)

def create_model(input_shape, num_outputs, client_id):
    return fedlocal.models.mlp(input_shape, num_outputs, hidden=[2 + client_id])

def create_with_default(input_shape, num_outputs, client_id=0):
    return create_model(input_shape, num_outputs, client_id)
"""


@pytest.fixture(autouse=True)
def mine(here):
    (here / "mine.py").write_text(MINE)


def read_last(folder):
    return fedlocal.read_runs([Path(folder)])[0].history[-1]


def test_a_sweep_compares_it_with_fedavg(cli, here):
    line = "-m strategy=fedavg,mine.Mine +per_strategy.mine.Mine.strategy.mu=0.5 lr=0.05"
    outcome = cli(*line.split(), *TINY, "dtype=float64", "hydra.sweep.dir=sweep")
    assert outcome.code == 0, outcome.err
    builtin, own = read_last("sweep/0"), read_last("sweep/1")
    assert (own.pop("mu"), own.pop("public"), own["lr"]) == (0.5, 0, 0.05)
    assert own == pytest.approx(builtin | {"wall_seconds": own["wall_seconds"]}, abs=1e-12)
    files = [{path.name for path in (here / "sweep" / job).iterdir()} for job in "01"]
    assert files[0] == files[1]
    assert re.search(r"(?m)^ +\d? +Mine ", outcome.out)


@pytest.mark.parametrize(
    "line",
    [
        "strategy=mine.Mine +strategy.mu=0.25",
        "strategy=mine.Mine strategy.mu=0.25",
        "strategy=own strategy._target_=mine.Mine +strategy.mu=0.25",
    ],
)
def test_arguments_reach_the_method(line, summary):
    summary(*line.split(), *TINY, "dataset.validation_fraction=0.2", "+dataset.public_examples=7")
    assert (read_last("run")["mu"], read_last("run")["public"]) == (0.25, 7)


@pytest.mark.parametrize(
    ("line", "lr", "period"),
    [
        ("mine.Slow", 0.001, 3),
        ("mine.Slow lr=0.1", 0.1, 3),
        ("mine.Slow H=10", 0.001, 10),
        ("mine.Slow strategy.lr=0.2 strategy.period=2", 0.2, 2),
        ("mine.Slow +per_strategy.mine.Slow.lr=0.2", 0.2, 3),
        ("own strategy._target_=mine.Slow", 0.001, 3),
        ("mine.Slow experiment=exact_minimum", 0.05, 10),
        ("mine.Mine", 0.1, 10),
        ("mine.Heir", 0.001, 3),
        ("mine.Fields", 0.003, 10),
        ("mine.Fields inner=adam", 0.003, 10),
        ("mine.Long", 0.003, 20),
        ("mine.Attribute", 0.004, 10),
        ("mine.proximal", 0.1, 10),
        ("mine.gentle", 0.02, 4),
        ("strategies.fedavg", 0.1, 10),
    ],
)
def test_the_users_defaults_apply_unless_a_value_is_stated(line, lr, period):
    with working_directory_on_sys_path():
        strategy = compose(f"strategy={line}").cfg.strategy
    assert (strategy.lr, strategy.period) == (lr, period)


@pytest.mark.parametrize(
    ("given", "rates"),
    [
        ("mine.Slow", [0.001, 0.001]),
        ("mine.Slow rate=exponential rate.factor=0.5", [0.001, 0.0005]),
        ("mine.Scheduled H=3", [0.04, 0.02]),
        ("mine.Scheduled H=3 lr=0.3", [0.3, 0.3]),
    ],
)
def test_a_run_trains_and_resumes_with_the_users_defaults(given, rates, summary, cli):
    summary(*f"strategy={given} dataset=synthetic K=2 steps=6".split())
    assert [row["lr"] for row in fedlocal.read_rows(Path("run"))] == pytest.approx(rates)
    outcome = cli("resume=run", "steps=9")
    assert outcome.code == 0 and " keeps " not in outcome.out + outcome.err


def test_epochs_that_override_the_given_steps_get_a_warning(summary):
    with pytest.warns(UserWarning, match="H=2 does not set the length of a round"):
        summary("strategy=mine.Mine", "strategy.epochs=0.1", *TINY)


def test_a_sweep_says_where_methods_are_not_comparable(cli, caplog):
    line = "-m strategy=fedavg,mine.Alone model=own model._target_=mine.create_with_default"
    outcome = cli(*line.split(), *TINY)
    text = outcome.out + outcome.err + caplog.text
    assert "all clients get the model of mine.create_with_default's default client_id" in text
    assert "test_* and validation_* of runs with personal parameters are left out" in text


def test_the_dotted_form_takes_a_function_of_slots(summary):
    own = summary("strategy=mine.proximal", "+strategy.mu=0.3", *TINY)
    assert (
        own["params_sha256"]
        == summary("strategy=fedprox", "strategy.mu=0.3", *TINY)["params_sha256"]
    )


def test_an_option_file_of_that_name_wins(summary, here):
    (here / "conf/strategy").mkdir(parents=True)
    (here / "conf/strategy/mine.Mine.yaml").write_text("_target_: mine.Mine\nmu: 7\n")
    summary("--config-dir=conf", "strategy=mine.Mine", *TINY)
    assert read_last("run")["mu"] == 7


def test_a_model_may_take_the_clients_id(summary, here):
    found = summary("strategy=mine.Alone", "model=own", "model._target_=mine.create_model", *TINY)
    models = [load_file(here / f"run/client_models/{k}.safetensors") for k in range(3)]
    assert [min(one.numel() for one in model.values()) for model in models] == [2, 3, 4]
    assert not (here / "run/model.safetensors").exists() and found["uplink_bytes"] == 0


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (
            "strategy=mine.Alone uplink=topk",
            "uplink cannot apply to the fedlocal.Method Alone: its",
        ),
        ("strategy=mine.Mine privacy=client privacy.clip=1 privacy.noise=1", "no epsilon would"),
        ("strategy=mine.Mine inner=muon", "inner cannot apply"),
        ("strategy=mine.Mine downlink=topk mixing=krum", "there. Nor can mixing: its aggregate"),
        ("strategy=mine.Mine inner=adam strategy.momentum=0.9", "applies only to SGD"),
        ("strategy=mine.proximal strategy.momentum=0.9", "has no setting momentum; it takes"),
        ("strategy=fedavg +inner._target_=torch.optim.RMSprop", "is an optimizer of torch"),
        ("strategy=mine.Mine +strategy.nu=1", "nu"),
        ("strategy=mine.Mine +dataset.public_examples=5", "raise dataset.validation_fraction"),
        ("strategy=mine.Rigid", "Rigid.__init__ must take lr and period"),
        ("strategy=mine.Nine", "Nine"),
        ("strategy=fedavg model=own model._target_=mine.create_model", "only a fedlocal.Method"),
    ],
)
def test_refusals(line, message, cli):
    assert message in cli(*line.split(), *TINY).refused


def test_a_broken_rule_gets_one_line(cli):
    outcome = cli("strategy=mine.Broken", *TINY)
    assert outcome.code == 2
    (line,) = outcome.err.splitlines()
    assert "Broken.train, client 0, round 1: the reply is of type" in line


def test_an_exception_shows_the_users_frames_and_the_place(cli):
    outcome = cli("strategy=mine.Failing", *TINY)
    assert outcome.code == 1 and "\nin Failing.train, client 0, round 1\n" in outcome.err
    assert re.findall(r'File ".*/(\w+)\.py', outcome.err) == ["mine"]


def test_a_warning_of_fedlocal_takes_one_line():
    with shorten_warnings():
        ours, other = (
            warnings.formatwarning("text", UserWarning, file, 1, None)
            for file in (fedlocal.__file__, "/elsewhere.py")
        )
    assert (ours, other) == ("fedlocal: text\n", "/elsewhere.py:1: UserWarning: text\n")


@pytest.fixture
def table(here):
    x = np.random.default_rng(0).normal(size=(60, 2))
    rows = [f"{a},{b},{'yes' if a > 0 else 'no'}" for a, b in x]
    (here / "table.csv").write_text("\n".join(["a,b,y", *rows]))
    return "dataset=csv dataset.path=table.csv dataset.target=y partition=iid K=2 rounds=2".split()


@pytest.mark.parametrize(
    ("own", "builtin", "by_clients"),
    [
        pytest.param("Mine", "fedavg", False, marks=pytest.mark.slow),
        ("Mine", "fedavg", True),
        ("Alone", "local_only", True),
    ],
)
def test_stored_predictions_are_those_of_built_in_methods(own, builtin, by_clients, summary, table):
    for name in (f"mine.{own}", builtin):
        summary(f"strategy={name}", f"evaluate.clients={by_clients}", *table, name=name)
    with np.load(f"mine.{own}/predictions.npz") as a, np.load(f"{builtin}/predictions.npz") as b:
        assert all(np.array_equal(a[key], b[key]) for key in ("names", "client", "target"))
        assert np.array_equal(a["predicted"][0], b["predicted"][0])
        assert a["logit"][0] == pytest.approx(b["logit"][0], abs=1e-5)


@pytest.mark.parametrize(("name", "client"), [("Mine", None), ("Alone", 1)])
def test_a_run_on_a_table_predicts(name, client, summary, here, table):
    summary(f"strategy=mine.{name}", *table)
    (here / "new.csv").write_text("a,b\n3,0\n-3,0\n")
    assert [*fedlocal.predict("run", "new.csv", client=client).iloc[:, 0]] == ["yes", "no"]
