"""Runs on tables, and answers of their models for new rows."""

import json
from itertools import combinations

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

import fedlocal
from fedlocal.builders.run import build
from fedlocal.models import mlp
from fedlocal.rounds.progress import Progress, backfill_history_columns
from fedlocal.settings.compose import compose

pytestmark = pytest.mark.extended

CLIENTS = "evaluate.clients=true"


def test_a_run_and_its_answers_for_new_rows(summary, cli, here):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(
        {"hospital": rng.choice(["Ost", "West", "Nord"], 120), "dose": rng.normal(50, 9, 120)}
    )
    frame["outcome"] = np.where(frame.dose > 50, "ill", "well")
    frame.to_csv(here / "patients.csv", index=False, sep=";")
    given = ("dataset=csv", "dataset.path=patients.csv", "dataset.client=hospital")
    found = summary(*given, "rounds=10", "hydra.run.dir=run")
    assert (found["config"]["K"], found["choices"]["partition"]) == (3, "natural")
    answers = fedlocal.predict(here / "run", frame[["dose"]])
    assert (answers.outcome == frame.outcome).mean() > 0.9
    assert answers["probability of ill"].between(0, 1).all()
    pd.testing.assert_frame_equal(answers, fedlocal.predict(here / "run", here / "patients.csv"))
    again = cli("resume=run")
    assert again.code == 0 and "as it did at its start" not in again.out + again.err


def test_clients_with_models_of_their_own(summary, here):
    table = pd.DataFrame({"size": np.arange(40) % 7, "label": np.arange(40) % 7 > 3})
    table.to_csv(here / "sizes.csv", index=False)
    given = ("dataset=csv", "dataset.path=sizes.csv", "K=2", "rounds=2", "hydra.run.dir=run")
    summary(*given, "model.personal=['*.bias']")
    with pytest.raises(ValueError, match="give client=0 to 1, got None"):
        fedlocal.predict(here / "run", table)
    first, second = (fedlocal.predict(here / "run", table, client=k) for k in (0, 1))
    assert not first.equals(second)
    summary(*given[:-1], "strategy=ditto", name="beside")
    answers = [fedlocal.predict(here / "beside", table, client=k) for k in (None, 0, 1)]
    assert not any(a.equals(b) for a, b in combinations(answers, 2))
    summary(*given[:-1], "strategy=fedavg", CLIENTS, name="plain")
    assert answers[0].equals(fedlocal.predict(here / "plain", table))


def test_a_name_finds_the_client_that_holds_its_rows(summary, here):
    table = pd.DataFrame({"ward": [*"abcd"] * 15, "size": np.arange(60) % 7})
    table.assign(label=table["size"] > 3).to_csv(here / "wards.csv", index=False)
    given = "dataset=csv", "dataset.path=wards.csv", "dataset.client=ward", "K=2", "rounds=1"
    summary(*given, "strategy=ditto", name="run")
    names = pd.read_csv(here / "run/clients.csv").name
    for client, together in enumerate(names):
        answers = fedlocal.predict(here / "run", table, client=client)
        for name in together.split(", "):
            assert answers.equals(fedlocal.predict(here / "run", table, client=name))


def test_a_part_of_several_names_names_nobody(summary, here):
    wards = ["Ulm, Nord", "Bonn, Nord"]
    table = pd.DataFrame({"ward": wards * 30, "size": np.arange(60) % 7})
    table.assign(label=table["size"] > 3).to_csv(here / "wards.csv", index=False)
    given = "dataset=csv", "dataset.path=wards.csv", "dataset.client=ward", "rounds=1"
    summary(*given, "strategy=ditto", name="run")
    first, second = (fedlocal.predict(here / "run", table, client=name) for name in wards)
    assert not first.equals(second)
    with pytest.raises(ValueError, match="there is no client 'Nord'"):
        fedlocal.predict(here / "run", table, client="Nord")


def test_a_number_that_may_be_a_name_is_refused(summary, here):
    table = pd.DataFrame({"ward": np.arange(60) % 4 + 1, "size": np.arange(60) % 7})
    table.assign(label=table["size"] > 3).to_csv(here / "wards.csv", index=False)
    given = "dataset=csv", "dataset.path=wards.csv", "dataset.client=ward", "rounds=1"
    summary(*given, "strategy=ditto", name="run")
    fedlocal.predict(here / "run", table, client=0)
    fedlocal.predict(here / "run", table, client="3")
    with pytest.raises(ValueError, match="give a name as text, client='3'"):
        fedlocal.predict(here / "run", table, client=3)


def test_each_file_of_a_folder_is_a_client(summary, here):
    (here / "hospitals").mkdir()
    for count, name in ((30, "a"), (50, "b")):
        table = pd.DataFrame({"size": np.arange(count) % 7, "label": np.arange(count) % 7 > 3})
        table.to_csv(here / "hospitals" / f"{name}.csv", index=False)
    found = summary("dataset=csv", "dataset.path=hospitals", "rounds=1")
    assert (found["config"]["K"], found["choices"]["partition"]) == (2, "natural")


def test_the_terminal_tells_how_well_numbers_are_predicted(cli, here):
    table = pd.DataFrame({"size": np.arange(40) % 7, "price": (np.arange(40) % 7) * 900.5})
    table.to_csv(here / "prices.csv", index=False)
    given = ("dataset=csv", "dataset.path=prices.csv", "model=linear", "model.bias=true", "K=2")
    outcome = cli(*given, "rounds=5", "hydra.run.dir=run")
    assert "test loss  test R2" in outcome.out
    shown = float(outcome.out.split("test R2 ")[-1].split()[0])
    answers = fedlocal.predict(here / "run", table)
    errors, spread = answers.price - table.price, table.price - table.price.mean()
    assert shown == pytest.approx(1 - (errors**2).sum() / (spread**2).sum(), abs=0.1)
    # A checkpoint of a version without R2.
    before = Progress(None, [{"round": 1, "test_loss": 0.5}], [])
    job = build(compose(" ".join(given)).cfg)
    row = backfill_history_columns(job.simulation, before).history[0]
    assert (row["test_loss"], row["test_r2"]) == (0.5, None)


def test_frames_as_users_have_them(summary, here, capsys):
    k = np.arange(60)
    cities = np.array([*"xyz"], dtype=object)[k % 3]
    table = pd.DataFrame({"age": k % 7, "city": cities, "ill": k % 7 > 3})
    table.to_csv(here / "named.csv", index=False)
    table.to_csv(here / "bare.csv", index=False, header=False)
    for name in ("named", "bare"):
        given = (f"dataset.path={name}.csv", "K=2", "rounds=2", "partition=iid")
        summary("dataset=csv", *given, name=name)
    right = fedlocal.predict(here / "named", table).to_numpy().tolist()
    # Spaces as in many files, another order, and a further column.
    spaced = table.assign(city=" " + table.city, other=1).rename(columns={"age": " age"})
    found = fedlocal.predict(here / "named", spaced[spaced.columns[::-1]])
    assert found.to_numpy().tolist() == right
    array = pd.DataFrame(table.to_numpy())
    found = fedlocal.predict(here / "bare", array)
    assert found.equals(fedlocal.predict(here / "bare", here / "bare.csv"))
    with pytest.raises(ValueError, match=r"3 unnamed columns, but .* with age, city"):
        fedlocal.predict(here / "named", array)
    with pytest.raises(ValueError, match="there is no column city"):
        fedlocal.predict(here / "named", table[["age"]])
    with pytest.raises(ValueError, match="several columns age"):
        fedlocal.predict(here / "named", pd.concat([table, table], axis=1))
    fedlocal.predict(here / "named", table.assign(city="Ulm"))
    assert "the column city has the unknown categories Ulm" in capsys.readouterr().out


@pytest.mark.parametrize(
    "method",
    [
        # Without and with a global model.
        *("fedproto", "ditto"),
        *(
            pytest.param(name, marks=pytest.mark.slow)
            for name in ("local_only", "ifca", "d_psgd", "fedavg")
        ),
    ],
)
def test_each_client_answers_by_the_model_that_was_tested(summary, here, method):
    rng, ward = np.random.default_rng(0), np.array([*"abc"])[np.arange(240) % 3]
    table = pd.DataFrame({"ward": ward, "dose": rng.normal(size=240)})
    table["state"] = np.where((table.dose > 0) ^ (table.ward == "b"), "ill", "well")
    table.to_csv(here / "wards.csv", index=False)
    given = ("dataset.path=wards.csv", "dataset.test=wards.csv", "dataset.client=ward")
    summary("dataset=csv", *given, f"strategy={method}", "rounds=3", "lr=0.5", CLIENTS, name="run")
    with np.load(here / "run/client_test.npz") as file:
        tested = dict(file)
    for one in pd.read_csv(here / "run/clients.csv").itertuples():
        rows = table.iloc[tested["example"][tested["client"] == one.client]]
        answers = fedlocal.predict(here / "run", rows, client=one.client)
        assert (answers.state == rows.state).mean() == pytest.approx(one.accuracy)
        assert answers.equals(fedlocal.predict(here / "run", rows, client=one.name))
    for nobody in (3, -1, "d", 1.5):
        message = f"no client {nobody!r}; give client=0 to 2"
        with pytest.raises(ValueError, match=message):
            fedlocal.predict(here / "run", table, client=nobody)
    if method in ("local_only", "ifca", "fedproto"):
        with pytest.raises(ValueError, match="each client has a personalized model; give client=0"):
            fedlocal.predict(here / "run", table)
    else:
        assert len(fedlocal.predict(here / "run", table)) == 240


def test_public_knowledge_in_place_of_the_rows(summary, cli, here):
    """A private run begins the file, which then prepares runs, their answers and what goes on."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"age": rng.normal(50, 9, 60), "dose": rng.choice(["1 mg", "2 mg"], 60)})
    table.assign(ill=table.age > 50).to_csv(here / "t.csv", index=False)
    given = ("dataset=csv", "dataset.path=t.csv", "K=2", "partition=iid", "strategy=fedavg")
    private = ("privacy=client", "privacy.delta=0.1", "rounds=1")
    out = cli(*given, *private, "hydra.run.dir=first").out
    assert "first/public.json lists the columns: fill in what is publicly known" in out
    assert json.loads((here / "first/summary.json").read_text())["privacy"]["epsilon"] == np.inf
    text = (here / "first/public.json").read_text().replace('"age": []', '"age": [0, 100]')
    text = text.replace('"dose": []', '"dose": ["1 mg", "2 mg"]').replace("[]", "[false, true]")
    (here / "public.json").write_text(text)

    known = (*given, "dataset.preparation=public.json")
    assert summary(*known, *private)["privacy"]["epsilon"] < 10
    assert not (here / "run/public.json").exists()
    whole = summary(*known, "rounds=4", name="whole")
    summary(*known, "rounds=2", "checkpoint.keep=true", name="part")
    assert cli("resume=part", "rounds=4").code == 0
    again = json.loads((here / "part/summary.json").read_text())
    assert again["params_sha256"] == whole["params_sha256"]

    weights = load_file(here / "whole/model.safetensors")
    model = mlp((3,), 2)
    model.load_state_dict(weights)
    x = np.stack([table.age / 50 - 1, table.dose == "1 mg", table.dose == "2 mg"], 1)
    right = model(torch.from_numpy(x.astype(np.float32))).softmax(1)[:, 1].detach().numpy()
    # Of some rows alone a file would have numbers with a unit.
    one = (table.dose == "1 mg").to_numpy()
    table[one].to_csv(here / "new.csv", index=False)
    answers = fedlocal.predict(here / "whole", here / "new.csv")["probability of True"]
    assert answers.to_numpy() == pytest.approx(right[one], abs=1e-6)

    # Equal inputs of other rows go on from its weights.
    table.assign(ill=table.age > 60).to_csv(here / "other.csv", index=False)
    further = "dataset.path=other.csv", "model.initial_weights=whole/model.safetensors", "rounds=1"
    adopted = summary(*given, *further, name="adopted")
    assert adopted["params_sha256"] == summary(*known, *further, name="stated")["params_sha256"]
    (here / "public.json").write_text(text.replace("100", "120"))
    assert "an input file has changed" in cli("resume=part", "rounds=6").err
