"""A data function defines the clients by a list of sets, or by the attribute `client_ids`."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import TensorDataset

from fedlocal.builders.run import build
from fedlocal.data.lazy.attributes import read_per_example_attribute
from fedlocal.data.lazy.examples import BatchRequest
from fedlocal.data.lazy.sources import Source
from fedlocal.data.loaders.custom import as_dataset
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.run_warnings import collect_warnings
from tests.support.flower.saved_models import are_equal, run_flower
from tests.support.problems import tasks

pytestmark = pytest.mark.extended

# An input is the one-hot number of its row, and row r belongs to site r % 3.
MINE = """
import numpy as np, pandas as pd, torch
from torch.utils.data import *

rows = torch.arange(90)
x, y, sites = torch.eye(90), rows // 3 % 2, ["b", "c", "a"] * 30

def tag(data, ids=sites, key="client_ids"):
    setattr(data, key, ids)
    return data

def plain():
    return TensorDataset(x, y)

def split(data, start=0, end=90, order=(0, 1, 2)):
    return [Subset(data, range(start + k, end, 3)) for k in order]

def hub(target="label"):
    from datasets import Dataset
    return Dataset.from_dict({"x": x.tolist(), target: y.tolist()})

def weigh(data):
    return DataLoader(data, 4, sampler=WeightedRandomSampler([1] + [0] * 29, 30))

class Forwarding(Subset):
    def __getattr__(self, name):
        return getattr(self.dataset, name)

def classify(model, batch):
    x, y = batch.values() if isinstance(batch, dict) else batch
    return model(x), y

def net(input_shape, num_outputs):
    model = torch.nn.Linear(90, 2)
    model.tried_once = True
    return model

def load():
    data = tag(plain())
    return """
RUN = (
    "dataset=own dataset._target_=mine.load model=own model._target_=mine.net H=2 rounds=2"
    " batch_size=4 device=cpu runtime=loop"
)
FORWARD = "model.forward=mine.classify"
ALL = range(90)
SORTED = 2, 0, 1


@pytest.fixture(autouse=True)
def importable(here, monkeypatch):
    monkeypatch.syspath_prepend(here)


def write(result):
    Path("mine.py").write_text(MINE + result)


def build_job(result, line="partition=natural"):
    write(result)
    return build(compose(f"{RUN} {line}").cfg)


def read_rows(examples, parts):
    batches = map(Source(examples.x, examples.y).read, parts)
    return [sorted(one["x" if type(one) is dict else 0].argmax(1).tolist()) for one in batches]


def list_rows(job):
    return read_rows(job.simulation.clients, job.partition)


def group(rows, order=(0, 1, 2)):
    return [[row for row in sorted(rows) if row % 3 == site] for site in order]


@pytest.mark.parametrize(
    "more",
    ["", *(pytest.param(one, marks=pytest.mark.slow) for one in (FORWARD, "dataset.stream=true"))],
)
@pytest.mark.parametrize(
    ("result", "rows"),
    [
        pytest.param("data", ALL, marks=pytest.mark.slow),
        ("Subset(Subset(data, rows.flip(0)), np.arange(1, 41))", range(49, 89)),
        ("Subset(data, range(50, 90)) + Subset(data, [4, 0])", [0, 4, *range(50, 90)]),
        (
            "DataLoader(Subset(data, rows[1:]), 4, sampler=SubsetRandomSampler(rows[1:9]))",
            ALL[2:10],
        ),
        ("tag(DataLoader(plain(), 4, sampler=range(1, 90, 2)))", range(1, 90, 2)),
        ("Forwarding(data, rows.flip(0))", ALL),
        ("tag(hub())", ALL),
    ],
)
def test_ids_follow_their_examples(result, rows, more):
    job = build_job(result, f"partition=natural {more}")
    assert list_rows(job) == group(rows, SORTED)
    assert job.simulation.clients.names == ("a", "b", "c")


@pytest.mark.parametrize(
    "ids", ["{}", "{}.numpy()", "list({})", "{}.double()", "pd.Categorical({}.tolist())"]
)
def test_numbers_name_clients_in_numeric_order(ids, caplog):
    job = build_job(f"tag(data, {ids.format('(rows % 3 * 8 - 1)')})")
    assert list_rows(job) == group(ALL) and job.simulation.clients.names == ("-1", "7", "15")
    assert "client_ids" not in caplog.text


@pytest.mark.parametrize(
    ("result", "line"),
    [
        pytest.param("split(plain())", "", marks=pytest.mark.slow),
        ("split(plain()), (x, y)", FORWARD),
        ("split(plain()), plain()", "dataset.stream=true K=null"),
        ("[DataLoader(one, 4) for one in split(plain())]", "partition=natural"),
        ("[hub().select(range(k, 90, 3)) for k in range(3)]", "K=3"),
    ],
)
def test_a_list_has_one_set_per_client(result, line):
    assert list_rows(build_job(result, line)) == group(ALL)


@pytest.mark.parametrize(
    ("result", "order", "names"),
    [
        ("Subset(data, rows[:61]), Subset(data, rows[60:].flip(0))", SORTED, ("a", "b", "c")),
        ("split(plain(), 0, 60), split(plain(), 60)", (0, 1, 2), None),
        ("split(data, 0, 60), split(plain(), 60)", (0, 1, 2), ("b", "c", "a")),
        ("split(data, 0, 60), split(data, 60, order=(2, 1, 0))", (0, 1, 2), ("b", "c", "a")),
        ("split(data, 0, 60), Subset(data, rows[60:])", (0, 1, 2), ("b", "c", "a")),
    ],
)
def test_clients_get_their_test_examples(result, order, names):
    job = build_job(result, "partition=natural evaluate.clients=true")
    tests = job.simulation.client_test
    assert read_rows(tests, tests.rows) == group(range(60, 90), order)
    assert job.simulation.clients.names == names


@pytest.mark.parametrize(
    ("result", "line"),
    [
        pytest.param("data", "", marks=pytest.mark.slow),
        ("data", "K=null partition=iid"),
        ("tag(data, {'a', 'b'})", "K=3"),
    ],
)
def test_other_partitions_keep_their_split_and_warn(result, line, caplog):
    expected = list_rows(build_job("plain()", line))
    assert "client_ids" not in caplog.text
    assert list_rows(build_job(result, line)) == expected
    assert "the run ignores the client_ids of dataset load" in caplog.text


def test_all_partitions_get_the_same_examples():
    line = "dataset.folds=3 dataset.fold=1 dataset.limit=70 dataset.validation_fraction=0.1"
    (pooled,) = list_rows(build_job("plain()", f"{line} partition=iid K=1"))
    job = build_job("data", f"{line} partition=natural evaluate.clients=true")
    assert list_rows(job) == group(pooled, SORTED)
    tests = job.simulation.client_test
    assert [{row % 3 for row in one} for one in read_rows(tests, tests.rows)] == [{2}, {0}, {1}]


def test_a_named_client_is_held_out():
    assert list_rows(build_job("data", "dataset.held_out=b")) == group(ALL, (2, 1))


def test_each_client_keeps_its_sampler():
    clients = build_job("[*map(weigh, split(plain()))]").simulation.clients
    batches = [clients.draw_round_batches(k, 1, 4, np.random.default_rng(0))[0] for k in range(3)]
    assert read_rows(clients, batches) == [[0] * 4, [1] * 4, [2] * 4]


@pytest.mark.parametrize(
    ("result", "line", "count", "message"),
    [
        ("data", "partition=natural K=2", 2, "K=2 merges the 3 clients of load"),
        ("split(data)", "partition=iid", 3, "does not use the clients of load"),
        ("[plain(), plain()]", "", 2, "a list of two sets is two clients"),
        ("random_split(data, [30] * 3)", "", 3, "because its list defines the clients"),
        ("split(data)[:2], data", "evaluate.clients=true", 2, "30 of 90 test examples have"),
        ("[plain(), DataLoader(plain(), 4, drop_last=True)]", "K=1", 1, "differ in drop_last"),
        ("tag(hub(), key='targets')", f"K=2 {FORWARD}", 2, "and take its label column"),
        ("tag(hub('z'), [0], 'targets')", f"partition=iid {FORWARD}", 8, "has 1 targets"),
    ],
)
def test_warnings(result, line, count, message, caplog):
    assert len(build_job(result, line).partition) == count
    assert message in caplog.text


@pytest.mark.parametrize(
    ("result", "line", "message"),
    [
        ("data", "K=4", "K=3 gives each id a client"),
        ("split(data), data, split(data)", "", "one test set, or both in this order"),
        ("plain()", "", "return a list of sets, or set that attribute"),
        ("Subset(tag(data, sites[1:]), rows[:9])", "", "of 90 examples has 89 client_ids"),
        ("data + plain()", "", "has no client_ids, but other parts do"),
        ("tag(data, 'a' * 90)", "", "client_ids has the type str"),
        ("tag(data, sites[:89] + [np.nan])", "", "example 89 has nan"),
        ("tag(data, rows / 2)", "", "example 1 has 0.5"),
        ("data, tag(plain(), rows)", "", "give both as integers or both as strings"),
        ("split(data), [data]", "", "3 training and 1 test sets"),
        ("data, split(data)", "", "return a list with each client's training set"),
        ("[data, None]", "", "client 1 of dataset load is a NoneType"),
        ("[data, TensorDataset(x[:0], y[:0])]", "", "client 1 of dataset load has no examples"),
        ("data, data, data", "", "return a list of torch Datasets"),
        ("[*map(weigh, split(data))]", "K=2", "has probabilities only for its own"),
    ],
)
def test_refusals(result, line, message):
    with pytest.raises(ConfigError, match=message):
        build_job(result, f"partition=natural {line}")


def test_a_site_cannot_return_clients():
    with pytest.raises(ValueError, match="a site is one client"):
        as_dataset(tasks.build("two_inputs").split(2), "mine.load")


def test_targets_of_a_hugging_face_dataset_serve_only_the_partition():
    line = f"{FORWARD} K=3 dataset.validation_fraction=0.2"
    before = build_job("hub('z')", f"{line} partition=iid")
    result = "tag(hub('z'), key='targets')"
    after = build_job(result, f"{line} partition=iid")
    assert after.compute_data_digest() == before.compute_data_digest() and list_rows(
        after
    ) == list_rows(before)
    job = build_job(result, f"{line} partition=classes_per_client partition.classes=1")
    assert sorted(list_rows(job)) == sorted(group(np.concatenate(list_rows(before)).tolist()))


@pytest.mark.parametrize("job", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("result", "split"),
    [
        pytest.param("data, data", "partition=natural", marks=pytest.mark.slow),
        ("[DataLoader(one, 4) for one in split(data, order=(2, 0, 1))], data", "K=null"),
    ],
)
def test_sweeps_resumes_and_flower_keep_the_clients(cli, here, result, split, job):
    write(result)
    run = *RUN.split(), split, "evaluate.clients=true"
    methods = "fedavg", "fedlocal.Method"
    sweep = f"strategy={','.join(methods)}", "rounds=1", "hydra.sweep.dir=sweep"
    assert cli("-m", *(one for one in run if one != "rounds=2"), *sweep).code == 0
    method = methods[job]
    assert cli(f"resume=sweep/{job}", "rounds=2").code == 0
    model = run_flower(here / method, [*run, f"strategy={method}"], [{}] * 3)
    assert are_equal(model, load_file(f"sweep/{job}/model.safetensors"))
    for folder in (f"sweep/{job}", method):
        assert [*pd.read_csv(f"{folder}/clients.csv")["name"].unique()] == ["a", "b", "c"]


def test_ids_that_a_wrapper_forwards_get_a_warning():
    class Forwarding(TensorDataset):
        def __getattr__(self, name):
            return {"client_ids": ["a", "b"]}[name]

    with collect_warnings() as collected:
        read_per_example_attribute({"train": Forwarding(torch.eye(2))}, torch.eye(2), "client_ids")
    assert "only through __getattr__" in "".join(collected.messages)


@pytest.mark.parametrize("has_loss", [False, True])
def test_float_labels_are_quiet_with_a_stated_loss(has_loss, caplog):
    as_dataset(TensorDataset(torch.eye(2), torch.arange(2.0)), "load", has_loss=has_loss)
    assert ("read for regression" in caplog.text) != has_loss


@pytest.mark.parametrize("sizes", [[70, 20], [45, 45], [20, 70], [70, 10, 10]])
@pytest.mark.parametrize("wrap", ["one", "DataLoader(one, 4)"])
def test_the_parts_of_a_random_split_are_clients_only_if_the_user_says_so(sizes, wrap):
    parts = f"[{wrap} for one in random_split(plain(), {sizes})]"
    with pytest.raises(ConfigError, match=r"would train on all of them.*partition=natural"):
        build_job(parts, "")
    assert [*map(len, build_job(parts).partition)] == sizes


@pytest.mark.parametrize("line", ["", "dataset.stream=true", FORWARD, "dataset.limit=55"])
def test_a_global_test_set_beside_those_of_the_clients(line):
    result = "split(plain(), 0, 45), split(plain(), 45, 75), Subset(plain(), range(75, 90))"
    sim = build_job(result, f"evaluate.clients=true {line}").simulation
    assert read_rows(sim.client_test, sim.client_test.rows) == group(range(45, 75))
    (tested,) = read_rows(sim.test, [np.arange(len(sim.test.y))])
    assert {*tested} <= {*range(75, 90)} and len(tested) == (14 if "limit" in line else 15)


def test_a_class_of_one_test_set_alone_has_an_output():
    def create(*labels):
        return TensorDataset(torch.zeros(len(labels), 2), torch.tensor(labels))

    for own, shared in (2, 1), (1, 2):
        made = [create(0, 1)], [create(own)], create(shared)
        assert as_dataset(made, "mine.load", lambda: True).num_classes == 3


def test_a_partition_of_the_user_gets_plain_lists():
    Path("cuts.py").write_text(
        "import numpy as np\n"
        "def cut(labels, num_clients, seed, at, more):\n"
        "    assert type(at) is list and more == {'a': [1]} and type(more['a']) is list\n"
        "    return np.split(np.arange(len(labels)), at)\n"
    )
    line = "partition=own partition._target_=cuts.cut +partition.at=[9,30] +partition.more={a:[1]}"
    assert [*map(len, build_job("plain()", f"{line} K=3").partition)] == [9, 21, 60]


def test_a_built_in_model_trains_on_a_dataset_that_no_seed_repeats():
    Path("hidden.py").write_text(
        "import numpy as np, torch\n"
        "class Noisy(torch.utils.data.Dataset):\n"
        "    def __len__(self): return 60\n"
        "    def __getitem__(self, at):\n"
        "        noise = np.random.default_rng().normal(0, 0.1, 2)\n"
        "        return torch.tensor(noise + np.eye(2)[at % 2]).float(), at % 2\n"
        "def load(): return Noisy(), (torch.eye(2), torch.arange(2))\n"
    )
    job = build(compose("dataset=own dataset._target_=hidden.load K=2 partition=iid").cfg)
    source = Source(job.simulation.clients.x, job.simulation.clients.y)
    requests = (BatchRequest(np.arange(4), np.full(4, seed)) for seed in (1, 1, 2))
    first, again, other = (batch[0] for batch in source.iterate([*requests]))
    assert first.equal(again) and not first.equal(other)
