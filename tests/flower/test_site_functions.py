"""Sites whose data come from functions of their own."""

import sys
from itertools import product
from types import ModuleType

import numpy as np
import pandas as pd
import pytest
from flwr.app import RecordDict

from fedlocal.builders.run import build
from fedlocal.data import on_nodes
from fedlocal.flower.deploy import checks, doctor
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.membership import create_site_with_join_request
from fedlocal.flower.node.build import clear_node_caches, get_or_build_node
from fedlocal.flower.node.request import NodeRequest
from fedlocal.flower.protocol.handshake import encode_handshake
from fedlocal.flower.protocol.records import RunSpec
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.jobs.run import run_job
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.errors import ConfigError
from tests.support.code_blocks import BLOCK
from tests.support.flower.lab import NAMES
from tests.support.flower.ruled_lab import RuledLab, write_budget
from tests.support.flower.site_examples import create_sets
from tests.support.flower.site_files import MODULE, read_scores, write_function, write_images
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

PLAIN = "dataset.input_shape=[3] dataset.num_classes=2"
STRUCTURED = "dataset.structured=true dataset.num_classes=2"
METHOD = "strategy=fedlocal.Method"


def give_functions(lab, form, settings=PLAIN):
    for name in lab.names:
        site = NAMES.index(name)
        data = write_function(lab.home / name, f"return create_sets({form!r}, [{site}])")
        lab.configs[name] |= {"data": data, "columns": ""}
    lab.data, lab.model = (
        f"dataset=on_nodes K={len(lab.names)} {settings}",
        f"model=own model._target_={MODULE}.Net",
    )


@pytest.mark.parametrize(
    ("form", "stated", "settings"),
    [
        ("arrays", PLAIN, ""),
        pytest.param("loader", PLAIN, "strategy=vrl_sgd", marks=pytest.mark.slow),
        ("loader", PLAIN, METHOD),
        # A simulation joins the clients' test sets, and a product's rounding depends on its shape.
        ("vectors", "dataset.structured=true", "model.buffers=frozen evaluate.batch_size=1"),
        ("triples", STRUCTURED, "strategy=fedbn loss=fedlc"),
        (
            "padded",
            STRUCTURED,
            f"strategy=vrl_sgd model.forward={MODULE}.classify metrics=macro_f1",
        ),
        ("padded", STRUCTURED, f"model.forward={MODULE}.compute_loss"),
        ("padded", STRUCTURED, f"{METHOD} model.forward={MODULE}.classify"),
    ],
)
def test_a_study_equals_its_simulation(lab, form, stated, settings):
    give_functions(lab, form, stated)
    settings += " rounds=2 evaluate.clients=true"
    lab.run(settings)
    pooled = f"dataset=own dataset._target_={MODULE}.pool +dataset.form={form} partition=natural"
    common = f"K=3 H=2 batch_size=8 dtype=float64 strategy=fedavg runtime=loop {lab.model}"
    composed = compose(f"{pooled} {common} {settings}")
    found = lab.weights(), read_scores(lab)
    lab.folder = lab.home / "simulated"
    lab.folder.mkdir()
    run_job(build(composed.cfg), lab.folder, build_run_metadata(composed), None)
    assert found == (lab.weights(), read_scores(lab))


@pytest.mark.parametrize(
    ("form", "settings", "reason"),
    [
        ("triples", PLAIN, "give dataset.structured=true"),
        ("triples", f"{STRUCTURED} +model.spectral=true", "and no other buffer"),
        ("loader", f"{PLAIN} period=epochs period.epochs=4", "changes the length of an epoch"),
        ("arrays", f"{PLAIN} dataset.columns=HOME/columns.json", "applies neither dataset.columns"),
    ],
)
def test_a_run_that_the_server_cannot_plan_is_refused(lab, form, settings, reason):
    lab.use_only("south", "west")
    give_functions(lab, form, settings.replace("HOME", str(lab.home)))
    with pytest.raises(NodesMissing, match=reason):
        lab.run()


@pytest.mark.parametrize("error", ["ValueError", "SystemExit"])
def test_errors_stay_at_the_site(lab, capsys, error):
    lab.use_only("south", "west")
    give_functions(lab, "arrays")
    data = write_function(lab.home / "west", f"raise {error}('Jane Doe')")
    with pytest.raises(NodesMissing, match=r"cannot read its data: .*own log gives the reason"):
        lab.run()
    assert "Jane" in capsys.readouterr().err
    assert not any("Jane" in str(one.content) for one in lab.messages)
    with pytest.raises(ValueError, match=r"load fails with .*Jane Doe"):
        checks.check_local_data({"data": data})


@pytest.mark.parametrize("rules", ['preparation = "public.json"', write_budget(8)])
def test_a_pinned_preparation_refuses_a_function(tmp_path, rules):
    lab = RuledLab(tmp_path)
    lab.use_only("west")
    lab.set_rules(rules)
    lab.configs["west"]["data"] = write_function(tmp_path, "raise NotImplementedError")
    with pytest.raises(NodesMissing, match=r"site west: .* need a table"):
        lab.run()
    with pytest.raises(ValueError, match="need a table"):
        checks.check_local_data(lab.configs["west"], has_pinned_preprocessing=True)


def test_only_the_site_chooses_the_code(lab, monkeypatch):
    give_functions(lab, "arrays")
    for name in ("loader", "helper"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    (lab.home / "west/helper.py").write_text("SITES = [1, 2]")
    write_function(
        lab.home / "west", "from .helper import SITES; return create_sets('arrays', SITES)"
    )
    other = write_function(lab.home, "raise NotImplementedError")
    line = f"{lab.data} {lab.model} dataset.own={other} dataset.test={other}"
    content = encode_handshake(RunSpec(line, ""), "0" * 32)
    node, *_ = get_or_build_node(
        NodeRequest("query", content, RecordDict(), 2, 3, lab.configs["west"]["data"])
    )
    assert node.sim.clients.sizes[2] == 19 and node.sim.test is None


def test_a_changed_example_stops_a_method_with_state(lab):
    lab.use_only("west")
    give_functions(lab, "triples", STRUCTURED)
    np.save(file := lab.home / "x.npy", x := np.ones((200, 3)))
    write_function(lab.home / "west", f"return Rows([(x, x, 0) for x in np.load({str(file)!r})])")

    def change():
        x[101] = 2
        np.save(file, x)
        clear_node_caches()

    lab.events[1] = change
    with pytest.raises(ConfigError, match="the data of site west have changed"):
        lab.run("strategy=vrl_sgd batch_size=0")


@pytest.mark.parametrize(
    ("held", "reason"), [("bc", "but 'b' in site west"), ("1", "class_to_idx")]
)
def test_sites_must_number_their_classes_alike(lab, held, reason):
    lab.use_only("north", "west")
    give_functions(lab, "arrays")
    for name, classes in (("north", "ab"), ("west", held)):
        folder = write_images(lab.home / name / "images", classes)
        made = f"torchvision.datasets.ImageFolder({folder!r}, lambda image: torch.ones(3))"
        write_function(lab.home / name, f"import torchvision; return {made}")
    with pytest.raises(NodesMissing, match=reason):
        lab.run()


def test_a_loss_that_rejects_the_targets_refuses_the_run(lab):
    lab.use_only("west")
    give_functions(lab, "vectors", "dataset.structured=true dataset.input_shape=[3]")
    lab.model = "model=mlp"
    with pytest.raises(NodesMissing, match=r"cannot build the run: .*own log gives the reason"):
        lab.run()


def test_a_run_resumes_after_a_damaged_file_is_restored(lab):
    lab.use_only("south", "west")
    give_functions(lab, "arrays", f"{PLAIN} dataset.stream=true")
    for number in range(6):
        (file := lab.home / f"scans/{number % 2}/{number}.npy").parent.mkdir(0o700, True, True)
        np.save(file, np.full(3, number / 2))
    made = f"torchvision.datasets.DatasetFolder({str(file.parents[1])!r}, np.load, ('.npy',))"
    write_function(lab.home / "west", f"import torchvision; return {made}")
    lab.run(settings := "strategy=vrl_sgd rounds=2")
    expected, content, lab.folder = lab.weights(), file.read_bytes(), lab.home / "second"
    lab.events[1] = lambda: file.write_bytes(content[:20])
    with pytest.raises((ConfigError, NodesMissing), match="west") as error:
        lab.run(settings)
    assert file.name not in str(error.value) and lab.rounds_done() == 1
    file.write_bytes(content)
    lab.run(settings)
    assert lab.weights() == expected


def test_a_random_split_is_the_same_in_every_run(tmp_path):
    own = write_function(tmp_path, "return torch.randn(4, 3), torch.arange(4) % 2")
    first, second = (on_nodes(1, [3], 2, own=own).x_train for _ in range(2))
    assert first.equal(second)


@pytest.mark.parametrize(
    ("form", "line"),
    [
        ("loader", "12 examples [3], classes [0, 1]; 3 test examples"),
        ("padded", "12 examples, 3 test examples; a run needs dataset.structured=true"),
    ],
)
def test_doctor_tries_the_function(tmp_path, form, line):
    write_function(tmp_path, f"return create_sets({form!r}, [0])")
    (tmp_path / "node.toml").write_text('superlink = ""\n[node-config]\ndata = "loader.py:load"')
    assert checks.check_local_data(load_node_settings(tmp_path).node_config).startswith(f"{line}; ")


@pytest.mark.parametrize("data", ["loader.py:load", "images", "train.csv"])
def test_doctor_advises_a_budget_only_for_a_table(tmp_path, data, monkeypatch):
    monkeypatch.setattr(doctor, "_check_connection", lambda *_: [])
    settings = f'superlink = ""\n[node-config]\ndata = "{data}"\n[allow]\napps = []'
    (tmp_path / "node.toml").write_text(settings)
    names = {one.name for one in doctor.diagnose_folder(tmp_path, insecure=True)}
    for_tables = {"allow.epsilon", "allow.preparation"}
    assert names & {*for_tables, "privacy"} == (for_tables if data == "train.csv" else {"privacy"})


def test_the_template_of_a_node_names_functions(tmp_path):
    create_site_with_join_request(tmp_path / "north", "north")
    assert "FILE.py:NAME" in (tmp_path / "north/node.toml").read_text()


def test_a_changed_test_set_is_named_as_a_possible_cause(lab):
    lab.use_only("south", "west")
    give_functions(lab, "arrays")
    body = "train, (x, y) = create_sets('arrays', [2]); return train, (x, 1 - y)"
    lab.events[1] = lambda: (write_function(lab.home / "west", body), clear_node_caches())
    with pytest.raises(ConfigError, match=r"still has 14 rows.* may be in the test set"):
        lab.run("strategy=vrl_sgd evaluate.clients=true")


def test_an_error_that_is_its_own_cause_is_reported(lab):
    lab.use_only("south", "west")
    give_functions(lab, "arrays")
    write_function(lab.home / "west", "error = ValueError('Jane Doe'); raise error from error")
    with pytest.raises(NodesMissing, match="cannot read its data: it failed with ValueError"):
        lab.run()
    assert "Jane" in (lab.home / "west/events.log").read_text()


def test_sites_train_with_the_example_loader(lab):
    give_functions(lab, "arrays")
    source = (ROOT / "examples/site_loader.py").read_text()
    for name in lab.names:
        scans = lab.home / name / "scans"
        (scans.parent / "loader.py").write_text(source.replace("data/toy/scans", scans.as_posix()))
        for part, sign, size in product(("train", "test"), (-1, 1), range(1, 11)):
            (folder := scans / part / str(sign)).mkdir(parents=True, exist_ok=True)
            np.save(folder / f"{size}.npy", np.full(3, sign * size, np.float32))
    lab.model = "model=logistic"
    lab.run("rounds=3 evaluate.clients=true")
    assert [*pd.read_csv(lab.folder / "clients.csv").accuracy[-3:]] == [1, 1, 1]


def test_the_manual_rebuilds_the_delivered_model(lab):
    lab.use_only("north")
    give_functions(lab, "arrays")
    lab.model = "model=mlp model.hidden=[32]"
    lab.run("rounds=1 evaluate.clients=true")
    blocks, names = BLOCK.findall((ROOT / "docs/deploy/site-data.md").read_text()), {}
    exec(next(one for one in blocks if "def classify" in one), names)
    x, y = create_sets("arrays", [0])[1]
    loss = -names["classify"](lab.model_at("north"), x)[range(len(y)), y].log().mean()
    assert f"after round 1: loss {loss:.4g}" in (lab.home / "north/events.log").read_text()
