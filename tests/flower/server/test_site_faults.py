"""A lasting fault at a site stops the run, which resumes after the repair."""

import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fedlocal.data.loaders.vision.image_files import ImageFiles
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.node.node import Node
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import NAMES

pytestmark = pytest.mark.extended

METHOD = "strategy=tests.support.flower.own_methods.Stateful"
FAULT = "^site north cannot read its data: .*own log gives the reason. The run stops"


@pytest.fixture
def study(lab):
    """Sites that stream images; the checks at the start read only some of the north's."""
    rng = np.random.default_rng(0)
    lab.share_data("dataset=on_nodes dataset.input_shape=[3,2,2] dataset.num_classes=2 K=3")
    lab.data += " dataset.stream=true"
    for name, count in zip(NAMES, (400, 10, 10), strict=True):
        lab.configs[name]["data"] = str(lab.home / name / "images")
        for row in range(count):
            file = lab.home / name / "images" / "ab"[row % 2] / f"patient{row}.png"
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(rng.integers(256, size=(2, 2, 3), dtype=np.uint8)).save(file)
    return lab


def rehearse(lab, settings, monkeypatch):
    """Run without faults; return the model, and files that rounds 1 and 2 are the first to read."""
    read, first = ImageFiles.__getitem__, {}

    def note(self, row):
        if "north" in Path(self.files[row]).parts:
            sent = lab.messages[-1].metadata
            first.setdefault(self.files[row], (sent.message_type, sent.group_id))
        return read(self, row)

    with monkeypatch.context() as patch:
        patch.setattr(ImageFiles, "__getitem__", note)
        lab.run(settings)
    files = {when: Path(file) for file, when in first.items()}
    weights, lab.folder = lab.weights(), lab.folder.with_name("second")
    return weights, files["train", "0"], files["train", "1"]


@pytest.mark.parametrize(
    "method", ["strategy=vrl_sgd", pytest.param(METHOD, marks=pytest.mark.slow)]
)
def test_a_damaged_file_stops_the_run_until_it_is_replaced(study, method, monkeypatch):
    study.use_only("north", "west")
    settings = f"{method} rounds=2"
    expected, used, damaged = rehearse(study, settings, monkeypatch)
    intact = {file: file.read_bytes() for file in (used, damaged)}
    damaged.write_bytes(intact[damaged][:40])
    with pytest.raises(NodesMissing, match=FAULT) as stop:
        study.run(settings)
    assert ("min_nodes" in str(stop.value)) == (method == METHOD)
    assert study.answered() == [2]
    assert str(damaged) in (study.home / "north/events.log").read_text()
    assert b"patient" not in pickle.dumps([message.content for message in study.messages])
    damaged.write_bytes(intact[damaged])
    used.write_bytes(intact[used] + b"other")
    with pytest.raises(ConfigError, match="the data of site north have changed"):
        study.run(settings)
    used.write_bytes(intact[used])
    relabeled = damaged.rename(
        damaged.parent.with_name("ab".strip(damaged.parent.name)) / damaged.name
    )
    with pytest.raises(ConfigError, match="the data of site north have changed"):
        study.run(settings)
    relabeled.rename(damaged)
    study.run(settings)
    assert study.weights() == expected and not study.summary()["sites"][0]["data_changes"]


@pytest.mark.parametrize(
    "method", [pytest.param("strategy=fedavg", marks=pytest.mark.slow), METHOD]
)
def test_only_an_explicit_min_nodes_continues_without_the_site(study, method, monkeypatch):
    read = ImageFiles.__getitem__

    def fail(self, row):
        if len(self) > 10 and study.messages[-1].metadata.group_id == "1":
            raise KeyError("PixelData")
        return read(self, row)

    monkeypatch.setattr(ImageFiles, "__getitem__", fail)
    for least in ("null", 3):
        with pytest.raises(NodesMissing, match=FAULT):
            study.run(f"{method} rounds=3 runtime.min_nodes={least}")
    study.run(f"{method} rounds=3 runtime.min_nodes=2")
    assert study.answered() == [3, 2, 3]


@pytest.mark.parametrize(
    "protection", ["runtime.secure_aggregation=true", "privacy=client privacy.noise=1"]
)
def test_masked_and_private_runs_refuse_a_replaced_file(study, protection, monkeypatch):
    study.pin_keys()
    damaged = rehearse(study, settings := f"{protection} rounds=2", monkeypatch)[2]
    intact = damaged.read_bytes()
    damaged.write_bytes(intact[:40])
    with pytest.raises(NodesMissing, match=FAULT) as stop:
        study.run(settings)
    assert ("min_nodes" in str(stop.value)) == ("privacy" in protection)
    damaged.write_bytes(intact)
    with pytest.raises(ConfigError, match="the data of site north have changed"):
        study.run(settings)


def test_a_table_that_is_damaged_at_a_restart_stops_the_run(lab):
    lab.use_only("north", "south")
    lab.events[1] = lambda: (lab.table("north").write_text("age\n"), clear_node_caches())
    for _ in range(2):
        with pytest.raises(NodesMissing, match=FAULT) as stop:
            lab.run("rounds=2")
        assert "this machine cannot" not in str(stop.value)
    lab.replace_data("north", 40, seed=0)
    lab.run("rounds=2")
    assert lab.answered() == [2, 2]


def test_another_error_stops_the_run_after_its_patience(lab, monkeypatch):
    train = Node.train

    def fail(self, state, delivery, positions):
        if self.clients[0] == 0 and delivery.plan.round_index >= 2:
            raise MemoryError
        return train(self, state, delivery, positions)

    monkeypatch.setattr(Node, "train", fail)
    with pytest.raises(NodesMissing, match="no usable answer from site north for 600 s"):
        lab.run()
    assert lab.answered() == [3, 3]
    lab.run("rounds=8 runtime.min_nodes=2")
    assert lab.rounds_done() == 8


@pytest.mark.parametrize(
    "method", [pytest.param("strategy=vrl_sgd", marks=pytest.mark.slow), METHOD]
)
def test_a_test_image_of_another_size_stops_the_scoring_until_it_is_replaced(study, method):
    study.use_only("north", "west")
    for name in study.names:
        shutil.copytree(study.home / name / "images", study.home / name / "split/test")
        shutil.copytree(study.home / "west/images", study.home / name / "split/train")
        study.configs[name]["data"] = str(study.home / name / "split")
    file = study.home / "north/split/test/b/patient333.png"
    settings = f"{method} rounds=2 evaluate.every=2 evaluate.clients=true dataset.workers=1"
    Image.new("RGB", (30, 30)).save(file)
    with pytest.raises(NodesMissing, match=FAULT):
        study.run(settings)
    assert study.rounds_done() and str(file) in (study.home / "north/events.log").read_text()
    Image.new("RGB", (2, 2)).save(file)
    study.run(settings)
    assert study.answered() == [2, 2] and "north" in (study.folder / "clients.csv").read_text()


@pytest.mark.parametrize(
    ("method", "kind"), [("strategy=fedavg", TimeoutError), (METHOD, MemoryError)]
)
def test_a_transient_error_in_reading_costs_no_round(study, method, kind, monkeypatch):
    study.use_only("north", "west")
    read, errors = ImageFiles.__getitem__, [kind, kind]

    def fail(self, row):
        if len(self) > 10 and study.messages[-1].metadata.group_id == "1" and errors:
            raise errors.pop()
        return read(self, row)

    monkeypatch.setattr(ImageFiles, "__getitem__", fail)
    study.run(f"{method} rounds=3")
    assert study.answered() == [2, 2, 2] and not errors


@pytest.mark.parametrize("stream", [True, False])
def test_an_image_that_is_damaged_at_the_start_is_reported_without_its_name(study, stream):
    study.use_only("south", "west")
    (file := study.home / "west/images/a/patient4.png").write_bytes(b"damaged")
    with pytest.raises(NodesMissing, match=r"site west.* cannot read its data: .*own log"):
        study.run(f"dataset.stream={stream}")
    assert file.name in (study.home / "west/events.log").read_text()
    assert b"patient" not in pickle.dumps([message.content for message in study.messages])
