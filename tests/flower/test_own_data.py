"""Machines with data of their own: the run is the one over the same examples in one place."""

# ruff: noqa: F811 - imported fixtures

import json
from math import ceil

import numpy as np
import pandas as pd
import pytest
import torch
from flwr.serverapp import ServerApp
from safetensors.torch import load_file

import fedlocal
from fedlocal import CrossEntropy, read_rows
from fedlocal.builders.run import build
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.flower import FedLocal, run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.protocol.run_comparison import digest_run_setup
from fedlocal.flower.server_app import app as server_app
from fedlocal.runs.record.description import digest_settings_and_model
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from tests.support.choices import sample
from tests.support.data.descriptions import describe_table
from tests.support.flower.site_files import (
    COMMON,
    SIZES,
    machines,  # noqa: F401
)

pytestmark = pytest.mark.extended


def run(tmp_path, overrides, configs):
    folder = tmp_path / "run"
    config = {"overrides": overrides, "folder": str(folder), "sweep": ""}
    run_in_process(server_app, client_app, len(configs), config, configs)
    return folder


def assert_same(folder, overrides, held):
    """Check that a run has the weights of one over these examples in one place."""
    sim = build(compose(overrides).cfg).simulation
    here = fedlocal.simulate(
        sim.objective.model, held, sim.strategy, rounds=3, batch_size=4,
        dtype=torch.float64, device="cpu", runtime="loop",
    )  # fmt: skip
    weights = load_file(folder / "model.safetensors")
    assert all(torch.equal(weights[k], v) for k, v in here.model.state_dict().items())


def test_same_as_in_one_place(tmp_path, machines):
    paths, held = machines
    test = tmp_path / "test.npz"
    np.savez(test, x=held[0][0].numpy(), y=held[0][1].numpy())
    overrides = f"{COMMON} dataset.test={test}"
    folder = run(tmp_path, overrides, paths)

    sim = build(compose(overrides).cfg).simulation
    here = fedlocal.simulate(
        sim.objective.model, held, sim.strategy, rounds=3, batch_size=4, test=held[0],
        dtype=torch.float64, device="cpu", runtime="loop",
    )  # fmt: skip
    weights = load_file(folder / "model.safetensors")
    for key, value in here.model.state_dict().items():
        assert torch.equal(weights[key], value)
    for row, expected in zip(read_rows(folder), here.history, strict=True):
        assert row["train_loss"] is None
        for key in ("local_loss", "test_loss", "test_accuracy", "uplink_bytes", "sim_seconds"):
            assert row[key] == expected[key], key
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["client_weights"] == list(SIZES)


def test_a_flower_strategy_counts_the_examples_of_the_machines(machines):
    """An epoch is as long as the largest machine has batches: 12 examples in batches of 4."""
    overrides = f"{COMMON} strategy.epochs=1"
    histories = []

    def main(grid, context):
        strategy = FedLocal(overrides, patience_seconds=30)
        strategy.start(grid, strategy.initial_arrays(), num_rounds=2)
        histories.append(strategy.history)

    server = ServerApp()
    server.main()(main)
    run_in_process(server, client_app, 3, {"overrides": overrides}, machines[0])
    assert [row["local_steps"] for row in histories[0]] == [3, 6]


def test_every_machine_needs_data(tmp_path, machines, caplog):
    paths, _ = machines
    overrides = f"{COMMON} runtime=flower runtime.patience_seconds=6"
    with pytest.raises(Exception, match="refused by site 2"):
        run(tmp_path, overrides, [*paths[:2], {}])
    assert "dataset=on_nodes needs data= on every SuperNode" in caplog.text


def test_a_label_out_of_range_is_named_only_at_the_machine(tmp_path, machines, caplog, capsys):
    paths, held = machines
    np.savez(tmp_path / "bad.npz", x=held[0][0].numpy(), y=np.full(9, 7171))
    overrides = f"{COMMON} runtime=flower runtime.patience_seconds=6"
    with pytest.raises(Exception, match="refused by site 0"):
        run(tmp_path, overrides, [{"data": str(tmp_path / "bad.npz")}, *paths[1:]])
    assert "7171" in capsys.readouterr().err
    assert "7171" not in caplog.text and "this machine cannot build the run" in caplog.text


def test_as_many_clients_as_machines(tmp_path, machines):
    with pytest.raises(Exception, match="give K=3 instead of K=4"):
        run(tmp_path, COMMON.replace("K=3", "K=4"), machines[0])


def test_names_of_classes_are_the_same_everywhere(tmp_path, machines, caplog):
    # Each machine holds other classes: sorted by itself, each would begin at 0.
    rng = np.random.default_rng(1)
    (tmp_path / "names.txt").write_text("ant\nbee\ncow\n")
    configs, held = [], []
    for i, names in enumerate((["cow", "bee"], ["ant", "cow"], ["bee", "bee"])):
        x = rng.standard_normal((2, 4)).astype(np.float32)
        np.savez(tmp_path / f"named{i}.npz", x=x, y=np.array(names))
        configs.append(
            {"data": str(tmp_path / f"named{i}.npz"), "classes": str(tmp_path / "names.txt")}
        )
        held.append((torch.from_numpy(x), torch.tensor(["abc".index(name[0]) for name in names])))
    folder = run(tmp_path, COMMON, configs)
    assert_same(folder, COMMON, held)


def test_tables_in_different_orders_are_refused_or_prepared_alike(tmp_path):
    rng = np.random.default_rng(0)
    told, configs = {}, []
    for i, columns in enumerate((["age", "dose", "sex", "ill"], ["sex", "dose", "ill", "age"])):
        table = pd.DataFrame({"age": rng.normal(50, 9, 30), "dose": rng.normal(1, 0.1, 30)})
        table["sex"], table["ill"] = rng.choice(["f", "m"], 30), rng.integers(0, 2, 30)
        folder = tmp_path / f"hospital {i}"
        folder.mkdir()
        table[columns].to_csv(folder / "t.csv", index=False)
        numbers = [name for name in columns if name != "sex"]
        table[numbers].rename(columns={"ill": "y"}).to_csv(folder / "n.csv", index=False)
        told[str(i)] = describe_table(folder / "t.csv", "ill")
        configs.append({"data": str(folder / "t.csv")})
    columns = tmp_path / "columns.json"
    columns.write_text(build_shared_preprocessing(told).to_json())
    configs = [each | {"columns": str(columns)} for each in configs]
    common = "dataset=on_nodes K=2 H=2 rounds=3 batch_size=4 dtype=float64 model=logistic"
    test = tmp_path / "hospital 1/t.csv"
    overrides = f"{common} dataset.columns={columns} 'dataset.test=\"{test}\"'"
    folder = run(tmp_path, overrides, configs)

    held = [read_local_dataset(each["data"], columns=columns) for each in configs]
    assert_same(folder, overrides, [(each.x_train, each.y_train) for each in held])
    answers = fedlocal.predict(folder, test)
    rows = read_rows(folder)
    right = (answers["ill"] == pd.read_csv(test)["ill"]).mean()
    assert rows[-1]["test_accuracy"] == pytest.approx(right)

    configs = [{"data": str(tmp_path / f"hospital {i}/n.csv")} for i in range(2)]
    overrides = f"{common} dataset.input_shape=[2] dataset.num_classes=2"
    with pytest.raises(TimeoutError, match="site 0 has the columns age, dose, and site 1"):
        run(tmp_path / "other", overrides, configs)


def test_machines_keep_their_patients_together_and_print_their_table_1(tmp_path, capsys):
    """The second has no column of patients."""
    known = {"columns": {"dose": [0, 9]}, "target": {"ill": [0, 1]}}
    (tmp_path / "public.json").write_text(json.dumps(known))
    table = pd.DataFrame({"dose": [-9, 1, 2, 3] * 7, "ill": [0, 1] * 14})
    table.assign(patient=np.arange(28) // 7).to_csv(tmp_path / "0.csv", index=False)
    table.to_csv(tmp_path / "1.csv", index=False)
    overrides = (
        f"dataset=on_nodes dataset.preparation={tmp_path}/public.json dataset.group=patient"
        " dataset.missing=[-9] evaluate.clients=true K=2 H=1 rounds=1 model=logistic"
    )
    folder = run(tmp_path, overrides, [{"data": str(tmp_path / f"{k}.csv")} for k in (0, 1)])
    clients = pd.read_csv(folder / "clients.csv")
    assert clients[["train_examples", "test_examples"]].values.tolist() == [[21, 7], [22, 6]]
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["groups", "by", "patient", "4"] in lines
    assert lines.count(["dose", "missing", "25%"]) == 2
    assert not (folder / "table1.csv").exists() and not (folder / "client_test.npz").exists()


def test_a_cell_that_cannot_be_used_stays_on_its_machine(tmp_path, caplog, capsys):
    (tmp_path / "p.json").write_text('{"columns": {"age": [0, 9]}, "target": {"ill": [0, 1]}}')
    (tmp_path / "t.csv").write_text("age,ill\n" + "1,0\n5,1\n" * 6 + "Meier,1\n")
    overrides = f"dataset=on_nodes dataset.preparation={tmp_path}/p.json K=1 rounds=1"
    with pytest.raises(Exception, match="refused by site 0") as refusal:
        run(
            tmp_path,
            f"{overrides} runtime=flower runtime.patience_seconds=1",
            [{"data": str(tmp_path / "t.csv")}],
        )
    assert "Meier" not in str(refusal.value)
    assert "t.csv, line 14, column age cannot be used" in caplog.text
    assert (
        "Meier" not in caplog.text and "'Meier', which is not a number" in capsys.readouterr().out
    )


def test_public_knowledge_reaches_machines_that_have_no_file(tmp_path):
    """Names that Hydra, shells and JSON read otherwise, in tables of other orders."""
    rng, odd = np.random.default_rng(0), 'patient\'s "dose" ${x}\\'
    known = {"columns": {odd: [0, 4], "sex": ["f", "m"]}, "target": {"ill": [0, 1]}}
    (tmp_path / "public.json").write_text(json.dumps(known))
    configs, held = [], []
    for i, names in enumerate(([odd, "sex", "ill"], ["ill", "age", "sex", odd])):
        dose, sex = rng.uniform(0, 4, 30), rng.choice(["f", "m"], 30)
        table = pd.DataFrame({odd: dose, "sex": sex, "age": 7, "ill": rng.integers(0, 2, 30)})
        table[names].to_csv(tmp_path / f"{i}.csv", index=False)
        configs.append({"data": str(tmp_path / f"{i}.csv")})
        x = np.stack([dose / 2 - 1, sex == "f", sex == "m"], 1).astype(np.float32)
        held.append((torch.from_numpy(x), torch.tensor(table["ill"].tolist())))
    common = "dataset=on_nodes K=2 H=2 rounds=3 batch_size=4 dtype=float64 model=logistic"
    overrides = f"{common} dataset.preparation={tmp_path / 'public.json'}"
    folder = run(tmp_path, overrides, configs)
    assert_same(folder, overrides, held)
    answers = fedlocal.predict(folder, tmp_path / "1.csv")
    assert answers.columns[0] == "ill"


def test_the_server_hears_what_machines_have_learnt_from_their_rows(tmp_path):
    """Their common columns.json has exact means, also where the server has no such file."""
    rng, told, configs = np.random.default_rng(0), {}, []
    for i in range(2):
        table = pd.DataFrame({"age": rng.normal(50, 9, 30), "ill": rng.integers(0, 2, 30)})
        table.to_csv(tmp_path / f"{i}.csv", index=False)
        told[str(i)] = describe_table(tmp_path / f"{i}.csv")
        configs.append({"data": str(tmp_path / f"{i}.csv")})
    (tmp_path / "columns.json").write_text(build_shared_preprocessing(told).to_json())
    common = "dataset=on_nodes K=2 H=1 rounds=1 model=logistic privacy=example privacy.delta=0.01"
    overrides = f"{common} dataset.input_shape=[1] dataset.num_classes=2"
    privacy = json.loads((run(tmp_path, overrides, configs) / "summary.json").read_text())[
        "privacy"
    ]
    assert privacy["epsilon"] == np.inf
    assert "means, deviations and medians" in privacy["also_learnt"][0]["what"]


def test_a_run_begins_with_the_data_as_they_are(tmp_path, machines):
    paths, held = machines
    run(tmp_path, COMMON, paths)
    np.savez(tmp_path / "0.npz", x=held[0][0][:4].numpy(), y=held[0][1][:4].numpy())
    folder = run(tmp_path / "again", COMMON, paths)
    assert json.loads((folder / "summary.json").read_text())["client_weights"] == [4, *SIZES[1:]]


def test_two_machines_with_one_partition(tmp_path, machines, caplog):
    configs = [*machines[0][:2], machines[0][2] | {"partition-id": 0}]
    overrides = f"{COMMON} runtime=flower runtime.patience_seconds=6"
    with pytest.raises(Exception, match="no usable answer from site 2 "):
        run(tmp_path, overrides, configs)
    assert "partition 0 already belongs to site 0" in caplog.text


OWN = f"{COMMON} model=own model._target_=tests.support.flower.own_model.Net"
OWN = OWN.replace("model=mlp model.hidden=[5] ", "")
WEIGHTED = "loss=cross_entropy loss.class_weights=[0.5,2,1]"
EMPTY = ("train_loss", "test_loss", "test_accuracy")


@pytest.mark.parametrize(
    "options",
    sample(
        [
            pytest.param({}, marks=pytest.mark.slow),
            {"buffers": "frozen"},
            {"buffers": "personal"},
            {"personal": ["head"]},
            # Statistics of inputs, which are zeros where they are not held.
            {"layers": ["inputs"]},
            {"layers": ["dropout"], "frozen": ["body.1"], "l2": 0.1},
        ],
        3,
    ),
    ids=str,
)
def test_models_with_parts_of_their_own(tmp_path, machines, options):
    paths, held = machines
    test = tmp_path / "test.npz"
    np.savez(test, x=held[0][0].numpy(), y=held[0][1].numpy())
    words = [f"{'+' * (key == 'layers')}model.{key}={value}" for key, value in options.items()]
    # The run beside it trains on all examples, too.
    words += [f"dataset.test={test}", "evaluate.clients=false"]
    overrides = " ".join([OWN, WEIGHTED, *words]).replace("', '", "','")
    folder = run(tmp_path, overrides, paths)

    sim = build(compose(overrides).cfg).simulation
    here = fedlocal.simulate(
        sim.objective.model, held, sim.strategy, rounds=3, batch_size=4, test=held[0],
        loss=CrossEntropy([0.5, 2, 1]), dtype=torch.float64, device="cpu", runtime="loop",
        **{key: value for key, value in options.items() if key != "layers"},
    )  # fmt: skip
    weights = load_file(folder / "model.safetensors")
    for key, value in here.model.state_dict().items():
        assert torch.equal(weights[key], value), key
    assert not torch.equal(here.params, sim.start)
    personal = "personal" in (options.get("buffers"), *options)
    for row, expected in zip(read_rows(folder), here.history, strict=True):
        for key in row.keys() - {"wall_seconds"}:
            away = key.startswith("train_") or (personal and key in EMPTY)
            assert row[key] == (None if away else expected[key]), key
            assert expected[key] is not None


def test_whose_examples_are_here(machines):
    overrides = " ".join(OWN.split())
    assert build(compose(overrides).cfg).simulation.clients.here == ()
    data = machines[0][1]["data"]
    sim = build(compose(f"{overrides} dataset.own={data} dataset.own_client=1").cfg).simulation
    assert sim.clients.here == (1,)
    assert len(sim.clients.examples(1)) == SIZES[1]
    # Nor is there a train loss where some examples are placeholders.
    assert sim.train is None


def test_a_machine_with_too_few_examples_says_so(tmp_path, machines, capsys):
    paths, held = machines
    np.savez(tmp_path / "one.npz", x=held[2][0][:1].numpy(), y=held[2][1][:1].numpy())
    overrides = f"{OWN} runtime=flower runtime.patience_seconds=6"
    with pytest.raises(Exception, match="refused by site 2"):
        run(tmp_path, overrides, [*paths[:2], {"data": str(tmp_path / "one.npz")}])
    assert "the model fails on a batch of shape [1, 4]" in capsys.readouterr().err


def test_more_machines_than_clients(tmp_path, machines, caplog):
    overrides = f"{COMMON} runtime=flower runtime.patience_seconds=6".replace("K=3", "K=2")
    with pytest.raises(Exception, match="refused by site 2"):
        run(tmp_path, overrides, machines[0])
    assert "the partition id 2, but K=2 has the clients 0 to 1; each machine is a" in caplog.text


REFUSED = {
    "loss=cross_entropy loss.class_weights=balanced": "needs all labels in one place",
    "partition=iid": r"partition: client \d would hold examples of client \d, which are on another"
    " machine; dataset on_nodes needs partition=natural",
    "strategy=ri_sgd strategy.mu=0.5 partition=natural": "dataset on_nodes cannot"
    " have the copies that strategy=ri_sgd",
    "redundancy=0.001": "cannot have the copies that redundancy=0.001 makes",
    "strategy=ri_sgd strategy.mu=0.001": "cannot have the copies that strategy=ri_sgd",
    "goal.metric=train_loss goal.target=0.5": "goal.metric=train_loss is empty in every row, as"
    " the training examples stay on their machines; use goal.metric=local_loss, the loss while"
    " clients train",
    "period=adacomm period.loss=train_loss strategy=local_sgd": "AdaComm with loss=train_loss is"
    " empty in every row, as the training examples stay on their machines; use loss=local_loss",
}


@pytest.mark.parametrize("given", REFUSED)
def test_what_needs_the_examples_is_refused(given):
    with pytest.raises(ConfigError, match=REFUSED[given]) as refusal:
        build(compose(f"{COMMON.replace('strategy=fedavg', '')} {given}").cfg)
    assert "\n" not in str(refusal.value)


def test_a_goal_is_about_the_servers_test_set(tmp_path, machines):
    paths, held = machines
    test = tmp_path / "test.npz"
    np.savez(test, x=held[0][0].numpy(), y=held[0][1].numpy())
    goal = "goal.metric=test_accuracy goal.target=0 runtime=flower runtime.patience_seconds=6"
    folder = run(tmp_path, f"{COMMON} dataset.test={test} {goal}", paths)
    assert json.loads((folder / "summary.json").read_text())["rounds_to_target"] == 1


def test_machines_are_tested_on_examples_of_their_own(tmp_path, machines):
    options = "evaluate.clients=true evaluate.client_fraction=0.3 goal.metric=client_accuracy_mean"
    folder = run(tmp_path, f"{COMMON} {options} goal.patience=9", machines[0])
    clients = pd.read_csv(folder / "clients.csv")
    tested = [ceil(0.3 * size) for size in SIZES]
    assert clients["test_examples"].tolist() == tested
    assert clients["train_examples"].tolist() == [*np.subtract(SIZES, tested)]
    last = read_rows(folder)[-1]
    assert last["client_accuracy_n"] == 3 and last["test_accuracy"] is None
    assert last["client_accuracy_mean"] == pytest.approx(clients["accuracy"].mean())
    right = (clients["accuracy"] * tested).sum()
    assert last["client_accuracy_pooled"] == pytest.approx(right / sum(tested))


def test_a_machine_with_other_data_of_the_same_name_is_known(tmp_path):
    """Each machine reads the file that the configuration names; one has other labels in it."""
    path, rng = tmp_path / "data.npz", np.random.default_rng(0)
    x, y = rng.standard_normal((30, 4)).astype(np.float32), rng.integers(0, 3, 30)
    overrides = f"dataset=npz dataset.path={path} K=3 H=2 rounds=2 model=mlp"
    np.savez(path, x_train=x, y_train=y)
    sim = build(compose(overrides).cfg).simulation
    np.savez(path, x_train=x, y_train=2 - y)
    other = build(compose(overrides).cfg).simulation
    assert digest_settings_and_model(sim) == digest_settings_and_model(other)
    assert digest_run_setup(sim) != digest_run_setup(other)


@pytest.mark.parametrize(
    "more",
    [
        pytest.param("", marks=pytest.mark.slow),
        "checkpoint.best=test_loss",
        "evaluate.clients=true",
    ],
)
def test_metrics_are_measured_on_the_servers_test_set(tmp_path, machines, more):
    paths, _ = machines
    options = f"metrics=auroc dataset.test={paths[2]['data']} {more}"
    folder = run(tmp_path, f"{COMMON} {options} runtime=flower runtime.patience_seconds=6", paths)
    assert 0 <= read_rows(folder)[-1]["test_auroc"] <= 1
