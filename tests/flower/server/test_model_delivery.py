"""Every site gets its model, at the end of a run and when the operator stops it."""

import json
import shutil

import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

import fedlocal
from fedlocal.builders.run import build
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.runs.results.tensor_files import UNPROTECTED, read_dp_guarantee
from fedlocal.settings.compose import compose
from fedlocal.utils.files.run_layout import STOP
from tests.support.data.chats import TURNS, chat, save_tokenizer, write
from tests.support.flower.lab import NAMES

pytestmark = pytest.mark.extended


def weights_at(folder):
    return {name: one.tolist() for name, one in load_file(folder / "model.safetensors").items()}


def simulated(lab, overrides):
    """The same run with the sites' rows in this process."""
    model = "dtype=float64 model=mlp model.hidden=[3] H=2"
    sim = build(compose(f"{lab.data} {model} {overrides}").cfg).simulation
    tables = [
        read_local_dataset(lab.table(name), columns=lab.home / "columns.json") for name in lab.names
    ]
    personal = {"personal": [*sim.personal.names]} if sim.personal else {}
    return fedlocal.simulate(
        sim.objective.model, [(one.x_train, one.y_train) for one in tables], sim.strategy,
        rounds=sim.rounds, batch_size=8, dtype=torch.float64, device="cpu", runtime="loop",
        evaluate=fedlocal.Evaluate(clients=False), **personal,
    )  # fmt: skip


@pytest.mark.parametrize(
    "strategy",
    [
        pytest.param("fedavg", marks=pytest.mark.slow),
        "double_compression",
        pytest.param("overlap_local_sgd", marks=pytest.mark.slow),
    ],
)
def test_every_site_has_the_global_model(lab, strategy):
    lab.run(f"strategy={strategy} rounds=3")
    expected = fedlocal.predict(lab.folder, lab.table("west"))
    for name in NAMES:
        assert weights_at(lab.model_at(name)) == lab.weights()
        assert fedlocal.predict(lab.model_at(name), lab.table("west")).equals(expected)


# The loss falls, so this selects the first round.
FIRST = "checkpoint.best=local_loss checkpoint.mode=max evaluate.clients=false"


@pytest.mark.parametrize(
    "strategy", ["strategy=scaffold", "strategy=own strategy._target_=fedlocal.Method"]
)
def test_every_site_has_the_model_of_the_selected_round(lab, strategy):
    lab.use_only("north", "south")
    lab.run(f"{strategy} rounds=4 {FIRST}")
    selected, rows = lab.summary()["best_round"], lab.table("west")
    assert selected < 4
    for folder in map(lab.model_at, lab.names):
        assert weights_at(folder) == lab.weights()
        about = json.loads((folder / "site.json").read_text())
        assert (about["round"], about["last_round"]) == (selected, 4)
    for best in (None, True):
        answers = fedlocal.predict(folder, rows, best=best)
        assert answers.equals(fedlocal.predict(lab.folder, rows, best=True))
    assert not answers.equals(fedlocal.predict(lab.folder, rows, best=False))
    with pytest.raises(ValueError, match=f"after round {selected}; leave out best=False"):
        fedlocal.predict(folder, rows, best=False)


def test_sites_with_personal_layers_select_no_round(lab, caplog):
    lab.use_only("north", "south")
    lab.run(f"strategy=fedper rounds=2 {FIRST}")
    assert "the best round is not kept" in caplog.text and "best_round" not in lab.summary()
    assert json.loads((lab.model_at("north") / "site.json").read_text())["round"] == 2


@pytest.mark.parametrize(
    "strategy",
    [
        pytest.param("fedper", marks=pytest.mark.slow),
        pytest.param("ditto", marks=pytest.mark.slow),
        "local_only",
        "per_fedavg",
    ],
)
def test_every_site_has_its_personalized_model(lab, strategy):
    lab.use_only("north", "south")
    overrides = f"strategy={strategy} rounds=3 evaluate.clients=false"
    lab.run(overrides)
    result = simulated(lab, overrides)
    for client, name in enumerate(lab.names):
        stored = load_file(lab.model_at(name) / "model.safetensors")
        torch.testing.assert_close(
            stored, result.client_model(client).state_dict(), atol=1e-12, rtol=0
        )
    north, south = (fedlocal.predict(lab.model_at(name), lab.table("west")) for name in lab.names)
    assert not north.equals(south)
    assert fedlocal.predict(lab.model_at("north"), lab.table("west"), "north").equals(north)
    with pytest.raises(ValueError, match="holds only the model of site north"):
        fedlocal.predict(lab.model_at("north"), lab.table("west"), "south")


@pytest.mark.parametrize(
    "saving", ["", "model.frozen_dtype=bfloat16 model.gradient_checkpointing=true"]
)
def test_every_site_has_the_adapter(lab, saving):
    from transformers import GPT2Config, GPT2LMHeadModel

    base, size = lab.home / "base", {"n_positions": 32, "n_embd": 8, "n_layer": 1, "n_head": 1}
    vocabulary = len(save_tokenizer(base, TURNS))
    GPT2LMHeadModel(GPT2Config(vocab_size=vocabulary, **size)).save_pretrained(base)
    chats = write(lab.home / "chats.jsonl", [chat(f"{n}?", f"{n}!") for n in range(40)])
    lab.share_data(f"dataset=instructions dataset.path={chats} dataset.context=32 K=3")
    lab.use_only("north", "west")
    lab.model = f"model=causal_lm model.name={base} model.lora.r=2 {saving}"
    lab.run("strategy=flora rounds=2")
    folders = lab.folder, lab.model_at("west")
    adapters = (load_file(one / "adapter/adapter_model.safetensors") for one in folders)
    torch.testing.assert_close(*adapters, rtol=0, atol=0)


def test_a_site_that_is_offline_gets_it_when_the_command_is_repeated(lab, caplog):
    overrides = "strategy=fedper rounds=2 evaluate.clients=false checkpoint.keep=false"
    lab.events[2] = lambda: lab.down.add("south")
    lab.run(overrides)
    assert "the model has not reached site south" in caplog.text
    assert [lab.model_at(name).exists() for name in NAMES] == [True, False, True]
    summary, lab.down = lab.summary(), {"north"}
    lab.run(overrides)
    stored = load_file(lab.model_at("south") / "model.safetensors")
    expected = simulated(lab, overrides).client_model(1).state_dict()
    torch.testing.assert_close(stored, expected, atol=1e-12, rtol=0)
    assert lab.summary() == summary and not (lab.folder / "checkpoint").exists()
    lab.run(overrides)


@pytest.mark.parametrize(
    "strategy", [pytest.param("vrl_sgd", marks=pytest.mark.slow), "overlap_local_sgd"]
)
def test_a_stopped_run_leaves_models_and_resumes(lab, capsys, strategy):
    lab.use_only("north", "west")
    overrides = f"strategy={strategy} rounds=5"
    lab.events[2] = (lab.folder / STOP).touch
    lab.run(overrides)
    assert "stopped after round 3" in capsys.readouterr().out
    assert not (lab.folder / "summary.json").exists()
    lab.run(overrides)
    assert lab.rounds_done() == 3
    (lab.folder / STOP).unlink()
    assert weights_at(lab.model_at("west")) == lab.weights()
    about = json.loads((lab.model_at("west") / "site.json").read_text())
    assert (about["round"], about["is_finished"]) == (3, False)
    folders = lab.folder, lab.model_at("west")
    if strategy == "vrl_sgd":
        pd.testing.assert_frame_equal(
            *(fedlocal.predict(one, lab.table("west")) for one in folders)
        )
    else:
        with pytest.raises(ValueError, match="predict with models/ at a site"):
            fedlocal.predict(lab.folder, lab.table("west"))
    lab.run(overrides)
    assert lab.weights() == lab.undisturbed(overrides) == weights_at(lab.model_at("west"))


def test_a_run_can_be_stopped_while_it_waits(lab, caplog):
    def outage():
        lab.down.add("south")
        (lab.folder / STOP).touch()

    lab.events[2] = outage
    lab.run("strategy=vrl_sgd")
    assert lab.answered() == [3, 3] and weights_at(lab.model_at("north")) == lab.weights()
    assert "the model has not reached site south" in caplog.text
    folders = lab.folder, lab.model_at("north")
    pd.testing.assert_frame_equal(*(fedlocal.predict(one, lab.table("west")) for one in folders))


@pytest.mark.parametrize(("strategy", "is_served"), [("scaffold", True), ("ditto", False)])
def test_a_site_that_has_lost_its_state_gets_no_untrained_model(lab, caplog, strategy, is_served):
    lab.use_only("north", "west")
    lab.events[2] = lambda: shutil.rmtree(lab.home / "west/state")
    lab.run(f"strategy={strategy} rounds=2 evaluate.clients=false")
    assert lab.model_at("west").exists() == is_served == ("not reached" not in caplog.text)


def test_a_stop_without_one_site_still_gives_the_others_their_personalized_models(lab):
    def outage():
        lab.down.add("south")
        (lab.folder / STOP).touch()

    # The round has begun when the server next looks for its nodes, and then it waits.
    lab.events[2] = outage
    lab.run("strategy=ifca evaluate.clients=false")
    assert [lab.model_at(name).exists() for name in NAMES] == [True, False, True]
    assert lab.answered() == [3, 3]


def test_another_run_of_the_same_name_keeps_the_earlier_model(lab):
    lab.use_only("north")
    lab.run("rounds=1")
    first, lab.folder = lab.weights(), lab.home / "elsewhere" / "first"
    lab.run("rounds=2")
    earlier, later = sorted((lab.home / "north/models").iterdir())
    assert (weights_at(earlier), weights_at(later)) == (first, lab.weights())


def test_a_node_with_several_personalized_clients_has_a_folder_for_each(lab):
    lab.share_data("K=5")
    lab.run("strategy=fedper rounds=2 evaluate.clients=true")
    sites = pd.read_csv(lab.folder / "clients.csv")["site"].tolist()
    assert sites == ["north", "north", "south", "south", "west"]
    found = [sorted(path.name for path in lab.model_at(name).iterdir()) for name in NAMES]
    assert found[:2] == [["0", "1"], ["2", "3"]] and "model.safetensors" in found[2]
    assert weights_at(lab.model_at("north") / "0") != weights_at(lab.model_at("north") / "1")


@pytest.mark.parametrize("strategy", ["fedavg", "fedper"])
def test_the_models_of_a_stopped_private_run_state_their_privacy(lab, strategy):
    lab.share_data("dataset=digits K=3")
    lab.events[2] = (lab.folder / STOP).touch
    lab.run(f"strategy={strategy} privacy=client privacy.noise=2 evaluate.clients=false")
    spent = pytest.approx((pd.read_csv(lab.folder / "metrics.csv")["epsilon"].iloc[-1], 1e-5, ""))
    assert read_dp_guarantee(lab.folder / "model.safetensors") == spent
    at_site = read_dp_guarantee(lab.model_at("west") / "model.safetensors")
    assert at_site == (spent if strategy == "fedavg" else UNPROTECTED)


def test_the_model_of_a_private_run_comes_without_the_seed(lab):
    lab.use_only("north", "south")
    lab.run("privacy=example privacy.noise=2 seed=918273645 rounds=2")
    assert "918273645" not in (lab.model_at("north") / "site.json").read_text()
