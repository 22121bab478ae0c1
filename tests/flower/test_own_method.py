"""A `fedlocal.Method` on nodes in this process: the bits of the local run, also after faults."""

import json
import pickle
import shutil
import struct
import zlib
from functools import cache
from pathlib import Path

import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

import fedlocal
from fedlocal import load_ledger, read_rows
from fedlocal.builders.run import build
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.flower import FedLocal
from fedlocal.flower.node import build as node_build
from fedlocal.flower.node import handlers
from fedlocal.flower.node import models as node_models
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.protocol.method_payloads import (
    decode_payload,
    decode_scores_by_eval_set,
    decode_update,
    encode_payload,
)
from fedlocal.flower.protocol.records import PAYLOADS, bytes_to_array
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.flower.server import server_run
from fedlocal.jobs.run import run_job
from fedlocal.methods.packing import pack, unpack
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.files.run_layout import CLIENT_MODELS, LEDGER, STOP
from tests.support.flower import own_methods
from tests.support.flower.lab import NAMES
from tests.support.run_folders import (
    drop_wall_time,
    read_bits,
)

pytestmark = pytest.mark.extended

MINE = own_methods.__name__
NET = f"model=own model._target_={MINE}.create_net"
OWN_NETS = f"model=own model._target_={MINE}.create_own_net"
# Five clients on three nodes.
SHARED = "dataset=synthetic K=5"
RUN = "H=2 rounds=3 batch_size=8 dtype=float32 device=cpu evaluate.every=1"
STATEFUL, KEEPING = (f"strategy={MINE}.{name}" for name in ("Stateful", "Keeping"))
EVERY_SITE = "runtime=flower runtime.min_nodes=3 runtime.patience_seconds=20"
pickle_composed = cache(lambda line: pickle.dumps(compose(line)))


@pytest.fixture
def sites(lab, monkeypatch):
    """Three sites with tables of their own."""
    lab.model = f"{NET} {RUN}"
    # Composing takes longer than the rounds, and all machines compose the same line.
    for module in (node_build, node_models, server_run):
        monkeypatch.setattr(module, "compose", lambda line: pickle.loads(pickle_composed(line)))
    return lab


@pytest.fixture
def nodes(sites):
    """Three sites that simulate five clients."""
    sites.share_data(SHARED)
    return sites


@pytest.fixture(scope="module")
def run_locally(tmp_path_factory):
    @cache
    def run(overrides: str) -> Path:
        composed, folder = (
            compose(f"{SHARED} {NET} {RUN} {overrides}"),
            tmp_path_factory.mktemp("run"),
        )
        run_job(build(composed.cfg), folder, build_run_metadata(composed), None)
        return folder

    return run


def list_records(ledger):
    columns = "clients", "steps", "uplink_bytes", "downlink_bytes"
    return [[getattr(record, name).tolist() for name in columns] for record in ledger.records]


def assert_same_run(lab, local):
    """Compare the metrics, the ledger, and the models of the server and of every site."""
    assert drop_wall_time(read_rows(lab.folder)) == drop_wall_time(read_rows(local))
    ledgers = [list_records(load_ledger(folder / LEDGER)) for folder in (lab.folder, local)]
    assert ledgers[0] == ledgers[1]
    at_sites = [file for name in NAMES for file in sorted(lab.model_at(name).rglob("model.*"))]
    expected = sorted((local / CLIENT_MODELS).glob("*")) or [local / "model.safetensors"] * 3
    assert [*map(read_bits, at_sites)] == [*map(read_bits, expected)]
    models = [[*map(read_bits, one.glob("model.safetensors"))] for one in (lab.folder, local)]
    assert models[0] == models[1]


def is_of_round(message, number, is_reply):
    about = message.metadata
    kind = about.message_type, about.group_id, bool(about.reply_to_message_id)
    return kind == ("train", str(number - 1), is_reply)


def disturb(lab, is_reply, change):
    """Pass the first request or reply of round 2 through a function; return a list that gets it."""
    seen = []

    def carry(message):
        if seen or not is_of_round(message, 2, is_reply):
            return (message,)
        seen.append(message)
        return change(message)

    lab.carry = carry
    return seen


def flip_bit(message):
    (record,) = message.content.array_records.values()
    data = record[PAYLOADS].data
    record[PAYLOADS] = bytes_to_array(data[:-1] + bytes([data[-1] ^ 1]))
    return (message,)


def list_sent_texts(lab):
    replies = [one for one in lab.messages if one.metadata.reply_to_message_id]
    return [str(one.error if one.has_error() else one.content.config_records) for one in replies]


@pytest.mark.parametrize(
    "overrides",
    [
        pytest.param(STATEFUL, marks=pytest.mark.slow),
        f"{STATEFUL} strategy.mu=0.1 participation=0.4 faults=dropout evaluate.clients=true",
        f"strategy={MINE}.Beside {OWN_NETS} evaluate.clients=true dtype=float64",
        f"strategy={MINE}.Public ++dataset.validation_fraction=0.2 dataset.public_examples=5"
        " model.frozen=[1.weight] period=epochs",
        f"strategy={MINE}.Failing strategy.mistake=diverge guard=skip",
        "strategy=fedlocal.Method strategy.momentum=0.9 rate=inverse_time clip_norm=1 uplink=topk"
        " attack=alie attack.share=0.4 availability=markov sampling=poisson participation=0.8",
        f"{STATEFUL} attack=label_flip availability=day availability.spread=3",
    ],
    ids=["states", "some_clients", "own_architectures", "public", "left_out", "link", "poison"],
)
@pytest.mark.filterwarnings("ignore:Beside.*initial running statistics")
def test_nodes_give_the_bits_of_the_local_run(nodes, run_locally, overrides):
    nodes.run(overrides)
    assert_same_run(nodes, local := run_locally(overrides))
    if "evaluate.clients" in overrides:
        here, there = (pd.read_csv(one / "clients.csv") for one in (local, nodes.folder))
        assert there.drop(columns="site").equals(here)


def test_nodes_without_a_folder_keep_states_in_their_context(nodes, run_locally):
    for config in nodes.configs.values():
        del config["state"]
    # Flower may start a new process for any message.
    nodes.events[2] = clear_node_caches
    nodes.run(STATEFUL)
    assert_same_run(nodes, run_locally(STATEFUL))


def test_a_stopped_run_gives_the_sites_their_models_and_resumes(nodes, run_locally):
    overrides = f"{KEEPING} participation=0.6"
    nodes.events[1] = (nodes.folder / STOP).touch
    nodes.run(overrides)
    about = json.loads((nodes.model_at("west") / "site.json").read_text())
    assert (about["round"], about["is_finished"], about["is_personalized"]) == (2, False, True)
    (nodes.folder / STOP).unlink()
    clear_node_caches()
    nodes.run(overrides)
    assert_same_run(nodes, run_locally(overrides))


def test_a_server_that_dies_in_a_round_resumes_to_the_same_bits(nodes, run_locally):
    def die(message):
        raise KeyboardInterrupt

    disturb(nodes, True, die)
    with pytest.raises(KeyboardInterrupt):
        nodes.run(STATEFUL)
    assert nodes.rounds_done() == 1
    clear_node_caches()
    nodes.run(STATEFUL)
    assert_same_run(nodes, run_locally(STATEFUL))


@pytest.mark.parametrize(
    ("is_reply", "change", "warning"),
    [
        (True, lambda message: (), "site north has not answered"),
        (False, lambda message: (message, message), ""),
        (True, flip_bit, "client 1 of site north is refused in round 2: the message's checksum"),
        (False, flip_bit, "site north cannot run round 2: the message cannot be read"),
    ],
    ids=["lost_reply", "repeated_request", "damaged_reply", "damaged_request"],
)
def test_a_fault_of_the_network_changes_no_bit(
    nodes, run_locally, caplog, is_reply, change, warning
):
    seen = disturb(nodes, is_reply, change)
    nodes.run(STATEFUL, f"{EVERY_SITE} runtime.timeout_seconds=30")
    assert seen and warning in caplog.text
    assert_same_run(nodes, run_locally(STATEFUL))


def test_a_round_whose_reply_was_lost_is_rolled_back(nodes, run_locally):
    disturb(nodes, True, lambda message: ())
    nodes.run(f"{STATEFUL} runtime.min_nodes=1")
    assert nodes.answered() == [5, 3, 5]
    absent = "faults=schedule faults.outages=[[0,1,2],[1,1,2]]"
    assert_same_run(nodes, run_locally(f"{STATEFUL} {absent}"))


def test_a_lost_state_ends_the_run(nodes):
    nodes.events[1] = lambda: shutil.rmtree(nodes.home / "west/state")
    with pytest.raises(RuntimeError, match=r"site west, .* lost the state that client 4 keeps"):
        nodes.run(STATEFUL)


def test_a_method_without_client_states_loses_nothing(nodes):
    nodes.events[1] = lambda: shutil.rmtree(nodes.home / "west/state")
    nodes.run(f"strategy={MINE}.Plain")
    assert nodes.answered() == [5, 5, 5]


def test_an_error_in_a_hook_ends_the_run_with_its_place(nodes, capsys):
    place = r"at site north, in Failing.train, client 1, round 2: own_methods.py, line \d+"
    with pytest.raises(ConfigError, match=f"{place}: ValueError: patient Smith"):
        nodes.run(f"strategy={MINE}.Failing")
    assert nodes.rounds_done() == 1 and "raise error" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("mistake", "place"),
    [
        ("train", "south, in Failing.train, client 1, round 2: it failed with ValueError"),
        ("reply", "south, in Failing.train, client 1, round 2: it failed with MethodError"),
        ("setup", "south, in Failing.setup_client, client 1: it failed with KeyError"),
        ("evaluate", "north, in Failing.evaluate, client 0, round 1: it failed with RuntimeError"),
    ],
    ids=lambda text: text[:8],
)
def test_the_text_of_an_error_stays_at_a_site_with_its_own_data(sites, capsys, mistake, place):
    sites.use_only("north", "south")
    with pytest.raises(ConfigError, match=f"^at site {place}; the site's own log gives"):
        sites.run(f"strategy={MINE}.Failing strategy.mistake={mistake} evaluate.clients=true")
    assert "it failed with" in (sent := str(list_sent_texts(sites))) and "Smith" not in sent
    assert "Smith" in capsys.readouterr().err


def test_a_site_that_cannot_write_its_model_keeps_the_error(sites, monkeypatch, capsys, caplog):
    def fail(self, client):
        raise ValueError("patient Smith")

    def restart():
        clear_node_caches()
        monkeypatch.setattr(own_methods.Keeping, "setup_client", fail)

    sites.events[1] = restart
    sites.run(f"{KEEPING} rounds=1")
    assert "in Keeping.setup_client, client 0: it failed with ValueError" in caplog.text
    assert "the model has not reached" in caplog.text
    assert "Smith" not in str(list_sent_texts(sites)) and "Smith" in capsys.readouterr().err


def simulate_sites(lab, overrides):
    """Return the result of the same run with the sites' tables in this process."""
    sim = build(compose(f"{lab.data} {lab.model} {overrides}").cfg).simulation
    tables = [
        read_local_dataset(lab.table(name), columns=lab.home / "columns.json") for name in NAMES
    ]
    return fedlocal.simulate(
        sim.model or sim.create_model, [(one.x_train, one.y_train) for one in tables], sim.method,
        rounds=3, batch_size=8, dtype=torch.float32, device="cpu",
        evaluate=fedlocal.Evaluate(every=1, clients=False),
    )  # fmt: skip


@pytest.mark.parametrize("overrides", [STATEFUL, f"{KEEPING} {OWN_NETS}"], ids=["global", "own"])
def test_sites_train_on_their_tables_and_predict_with_their_models(sites, overrides, caplog):
    # A node holds out other rows than a process that has all tables.
    sites.run(f"{overrides} evaluate.clients=false dataset.test={sites.table('west')}")
    is_unscored = "dataset.test does not score the clients' own models" in caplog.text
    assert (
        is_unscored == (read_rows(sites.folder)[-1]["test_loss"] is None) == (KEEPING in overrides)
    )
    result, rows = simulate_sites(sites, overrides), sites.table("west")
    assert list_records(load_ledger(sites.folder / LEDGER)) == list_records(result.ledger)
    for found, expected in zip(read_rows(sites.folder), result.history, strict=True):
        assert (found["train_loss"], found["local_loss"]) == (None, expected["local_loss"])
    x = torch.as_tensor(
        read_local_dataset(rows, columns=sites.home / "columns.json").x_train
    ).float()
    for client, name in enumerate(NAMES):
        model, stored = result.client_model(client), sites.model_at(name) / "model.safetensors"
        torch.testing.assert_close(load_file(stored), model.state_dict(), rtol=0, atol=0)
        predicted = fedlocal.predict(sites.model_at(name), rows).select_dtypes("number")
        assert predicted.to_numpy() == pytest.approx(model(x).softmax(1).detach().numpy(), abs=1e-6)
    if overrides == STATEFUL:
        assert fedlocal.predict(sites.folder, rows).equals(fedlocal.predict(stored.parent, rows))
    else:
        with pytest.raises(ValueError, match="each site has its own in models/"):
            fedlocal.predict(sites.folder, rows, "west")


def test_the_default_method_equals_fedavg_at_sites_that_test_it_and_miss_a_round(sites):
    sites.model = "model=logistic rounds=3 evaluate.every=1 evaluate.clients=true"
    runs = []
    for strategy in ("fedavg", f"{MINE}.Plain"):
        sites.folder = sites.home / strategy
        sites.events = {1: lambda: sites.down.add("south"), 2: sites.down.clear}
        sites.run(f"strategy={strategy} dataset.test={sites.table('west')} runtime.min_nodes=2")
        runs.append(drop_wall_time(read_rows(sites.folder)))
    assert sites.answered() == [3, 2, 3] and runs[1][-1]["client_accuracy_mean"] is not None
    for expected, found in zip(*runs, strict=True):
        shared = expected.keys() & found.keys()
        assert {k: found[k] for k in shared} == pytest.approx({k: expected[k] for k in shared})


def test_a_site_writes_a_model_that_has_extra_state(nodes):
    nodes.run(f"{KEEPING} model._target_={MINE}.WithExtraState rounds=1")
    assert read_bits(nodes.model_at("west") / "model.safetensors").keys() == {"0.weight", "0.bias"}


def test_the_sites_tables_give_no_public_inputs(sites):
    with pytest.raises(ConfigError, match="public_examples=3 needs a validation set, and dataset"):
        sites.run(f"strategy={MINE}.Public dataset.public_examples=3")


def test_a_run_on_the_sites_tables_starts_only_with_all_sites(sites):
    sites.down.add("west")
    with pytest.raises(NodesMissing, match="west"):
        sites.run(STATEFUL, "runtime=flower runtime.min_nodes=2 runtime.patience_seconds=20")


def test_a_change_of_a_sites_data_stops_the_run(sites):
    sites.use_only("north", "south")
    sites.events[1] = lambda: sites.replace_data("south", 25)
    with pytest.raises(ConfigError, match=r"site south.* a state .* so the run stops"):
        sites.run(f"strategy={MINE}.Plain")
    assert sites.rounds_done() == 1


def test_secure_aggregation_is_refused_before_any_message(nodes):
    with pytest.raises(
        ConfigError, match=r"secure_aggregation cannot apply .* each client's reply"
    ):
        nodes.run(STATEFUL, "runtime=flower runtime.secure_aggregation=true")
    with pytest.raises(ConfigError, match="must return a"):
        nodes.run(f"strategy={MINE}.create_method runtime.secure_aggregation=true")
    assert not nodes.messages


def test_a_site_that_requires_masks_refuses_the_run(sites, monkeypatch):
    answer = handlers.answer
    monkeypatch.setattr(
        handlers, "answer", lambda asked, site, _: answer(asked, site._replace(requires_masks=True))
    )
    with pytest.raises(NodesMissing, match=r"its rule allow\.secure_aggregation requires"):
        sites.run(STATEFUL, EVERY_SITE)
    assert {one.metadata.message_type for one in sites.messages} == {"query"}


def test_the_flower_strategy_refuses_it():
    with pytest.raises(ConfigError, match=r"run a fedlocal\.Method with .* runtime=flower"):
        FedLocal(f"{SHARED} {NET} {STATEFUL}")


@pytest.mark.parametrize(
    "dtype",
    [torch.bool, torch.uint8, torch.int16, torch.bfloat16, torch.float16, torch.complex64,
     torch.complex128, torch.uint16, torch.float8_e4m3fn],
    ids=str,
)  # fmt: skip
def test_a_payload_carries_every_kind_of_value(dtype):
    tensor = torch.arange(6).reshape(2, 3).to(dtype)
    tensors = [tensor.T, tensor[0, 1], tensor[:0], tensor, tensor]
    plain = {1: None, "1": (True, 2**70, float("inf"), 0.1, "é\ud800"), "empty": [{}]}
    packed, about = decode_payload(encode_payload(pack((plain, tensors), "", {}), steps=3))
    found = unpack(packed, {}, torch.device("cpu"))
    assert (found[0], about) == (plain, {"steps": 3})
    assert [(one.dtype, one.shape, one.tolist()) for one in found[1]] == [
        (one.dtype, one.shape, one.tolist()) for one in tensors
    ]


UPDATE = {"client": 1, "round": 2, "steps": 3, "logs": {}, "has_state": False}


@pytest.mark.parametrize(
    "change",
    [
        {"client": 0},
        {"round": 1},
        {"steps": -1},
        {"steps": 10**12},
        {"logs": {"test_accuracy": 1.0}},
        {"logs": {"loss": "low"}},
        {"logs": {"loss": 10**400}},
        {"logs": None},
        {"structure": '["tensor", 1]'},
        {"structure": '["constant", "weight"]'},
        {"structure": '["object", 0]'},
        {"structure": None},
    ],
    ids=lambda change: str(change)[:40],
)
def test_a_malformed_reply_is_refused(change):
    reply, about = pack(torch.ones(2), "", {}), UPDATE | change
    assert decode_update(encode_payload(reply, **UPDATE), 1, 2, {}).steps == 3
    reply = reply._replace(structure=about.pop("structure", reply.structure))
    with pytest.raises(ValueError):
        decode_update(encode_payload(reply, **about), 1, 2, {})


@pytest.mark.parametrize("score", [3, [{"loss": "low"}, {}], [{}, {"accuracy": {"right": 1}}]])
def test_malformed_scores_are_refused(score):
    with pytest.raises(ValueError):
        decode_scores_by_eval_set(encode_payload(pack(None, "", {}), client=score))


def test_a_truncated_payload_is_refused_whatever_its_checksum():
    body = encode_payload(pack(torch.ones(2), "", {}))[4:]
    for end in range(len(body)):
        with pytest.raises(ValueError):
            decode_payload(struct.pack("<I", zlib.crc32(body[:end])) + body[:end])


def test_a_repeated_request_keeps_the_batch_order(nodes, run_locally):
    settings = "strategy=fedlocal.Method batch_order=epoch participation=0.6"
    damaged = disturb(nodes, True, flip_bit)
    nodes.run(f"{settings} {EVERY_SITE}")
    assert damaged
    assert_same_run(nodes, run_locally(settings))
