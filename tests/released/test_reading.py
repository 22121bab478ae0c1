"""Every stored checkpoint gives its history and weights, without the run's training data."""

import json
import shutil

import pandas as pd
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from torch import nn

import fedlocal
from tests.released import stored_model_writes
from tests.released.stored import SIMULATE_MORE, write_files
from tests.support.choices import sample
from tests.support.released import find_stored, list_stored, read_format
from tests.support.run_folders import digests
from tests.support.usercode.plain import seeded

FOLDERS = [name.removesuffix("/checkpoint/state.pt") for name in list_stored("**/state.pt")]
COMMANDS = [name for name in FOLDERS if find_stored(f"{name}/origin.json").exists()]
CALLS = [name for name in FOLDERS if name not in COMMANDS]
# Runs whose model cannot be built from their folders: it reads files, or its sizes are ambiguous.
NEED_MORE = (
    "/instructions",
    "/data/texts",
    "/same_model",
    "/own_target",
    "623e7e8/folders/data/pictures",
)
# From format 8 on, a checkpoint names its weights, and knows whether the run has a global model.
UNBUILT = [name for name in COMMANDS if name.endswith(NEED_MORE) and read_format(name) < 8]
WITHOUT_MODEL = "/prototypes", "4d47457/folders/unfinished/method_own_models"


@pytest.fixture(autouse=True)
def without_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_summary(folder):
    path = folder / "summary.json"
    return json.loads(path.read_text()) if path.exists() else {}


@pytest.mark.parametrize("release", sorted({name.partition("/")[0] for name in FOLDERS}))
def test_histories_need_neither_data_nor_a_model(release):
    for name in (name for name in FOLDERS if name.startswith(release)):
        folder = find_stored(name)
        history = fedlocal.read_checkpoint(folder).history
        assert [row["round"] for row in history] == [*range(1, len(history) + 1)], name
        if (folder / "metrics.csv").exists():
            rows = fedlocal.read_rows(folder)[: len(history)]
            assert [row["uplink_bytes"] for row in history] == [
                row["uplink_bytes"] for row in rows
            ], name


@pytest.mark.parametrize(
    "name",
    sample(
        [name for name in COMMANDS if name not in UNBUILT and not name.endswith(WITHOUT_MODEL)],
        12,
        keep=[
            "3f2cf00/folders/finished",
            "05d290d/folders/data/play",
            "05d290d/folders/table/interrupted",
            "78d0e80/folders/unfinished/method_states",
            "8fb1f4b/folders/unfinished/engine",
            "8fb1f4b/folders/unfinished/tokens",
        ],
    ),
)
def test_a_run_of_the_command_gives_its_weights(name):
    folder = find_stored(name)
    before = digests(folder)
    saved = fedlocal.read_checkpoint(folder)
    weights = saved.state_dict()
    assert weights and all(tensor.isfinite().all() for tensor in weights.values())
    summary = read_summary(folder)
    if summary.get("round") == len(saved.history):
        final = load_file(folder / "model.safetensors")
        assert weights.keys() == final.keys() or summary["config"]["model"]["personal"]
        assert all(torch.equal(tensor, final[key]) for key, tensor in weights.items())
    assert digests(folder) == before


@pytest.mark.parametrize("name", sample(UNBUILT, 20))
def test_a_model_that_cannot_be_built_is_asked_for(name):
    saved = fedlocal.read_checkpoint(find_stored(name))
    with pytest.raises(ValueError, match=r"give the run's model, as in fedlocal.read_checkpoint"):
        saved.state_dict()


@pytest.mark.parametrize("name", sample(list_stored("folders/data/texts/vocabulary.json"), 6))
def test_a_model_is_built_from_its_own_files(name, tmp_path):
    write_files(tmp_path / "files")
    (tmp_path / "files/texts.csv").unlink()
    folder = find_stored(name).parent
    final = load_file(folder / "model.safetensors")
    weights = fedlocal.read_checkpoint(folder).state_dict()
    torch.testing.assert_close(weights, final, rtol=0, atol=0)


@pytest.mark.parametrize(
    "run", sample(["regions", "gossip_on_clients", "method_states", "buffered"], 2)
)
def test_weights_are_those_of_the_run_if_it_ends_there(run, cli, here):
    shutil.copytree(find_stored("8fb1f4b/folders/text"), here / "text")
    shutil.copytree(find_stored(f"8fb1f4b/folders/unfinished/{run}"), here / "run")
    saved = fedlocal.read_checkpoint("run")
    weights = saved.state_dict()
    assert cli("resume=run", f"rounds={len(saved.history)}").code == 0
    torch.testing.assert_close(weights, load_file("run/model.safetensors"), rtol=1e-12, atol=1e-15)


def test_a_run_of_prototypes_has_no_global_model():
    saved = fedlocal.read_checkpoint(find_stored("8fb1f4b/folders/unfinished/prototypes"))
    with pytest.raises(ValueError, match="has no global model"):
        saved.state_dict()


@pytest.mark.parametrize("name", list_stored("folders/python") + list_stored("folders/*/python"))
def test_a_call_of_simulate_needs_its_model_before_format_8(name):
    folder = find_stored(name)
    model = nn.Linear(2, 3).double()
    saved = fedlocal.read_checkpoint(folder)
    if read_format(name) < 8:
        with pytest.raises(ValueError, match="give the run's model"):
            saved.state_dict()
        with pytest.raises(ValueError, match="holds 9 shared parameters, and the model has 12"):
            fedlocal.read_checkpoint(folder, nn.Linear(3, 3)).state_dict()
        saved = fedlocal.read_checkpoint(folder, model)
    model.load_state_dict(saved.state_dict())
    if (loss := saved.history[-1]["train_loss"]) and "private" not in name:
        x = torch.arange(48, dtype=torch.float64).sin().reshape(24, 2)
        y = torch.cat([(torch.arange(6) + k) % 3 for k in range(4)])
        assert nn.functional.cross_entropy(model(x), y).item() == pytest.approx(loss, rel=1e-12)


@pytest.mark.parametrize("name", ["damped", "personal", "method"])
def test_a_call_of_simulate_gives_the_model_of_its_result(name, tmp_path):
    program = {}
    exec(SIMULATE_MORE, program)
    folder = shutil.copytree(find_stored(f"8fb1f4b/folders/calls/{name}"), tmp_path / "run")
    weights = fedlocal.read_checkpoint(folder, program["build_model"]()).state_dict()
    result = program["simulate"](name, 3, folder)
    torch.testing.assert_close(weights, result.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("name", [name for name in CALLS if "/corrected_parts/" in name])
def test_the_classes_of_components_need_not_be_imported(name):
    model = nn.Sequential(nn.Flatten(), nn.Linear(16, 2)).double()
    saved = fedlocal.read_checkpoint(find_stored(name), model)
    model.load_state_dict(saved.state_dict())
    images = (torch.arange(32 * 16) ** 2 % 23 / 16).reshape(32, 16).double()
    y = torch.cat([(torch.arange(8) + k) % 3 % 2 for k in range(4)])
    loss = nn.functional.cross_entropy(model(images), y).item()
    # These runs scored outdated weights, and each client's own model.
    is_other_model = name.endswith(("/cache", "/local_only"))
    assert (loss == pytest.approx(saved.history[-1]["train_loss"])) or is_other_model


@pytest.mark.parametrize(
    ("name", "changed"),
    [("repeated", {"norm.running_mean"}), ("first_buffer", set())],
)
def test_buffers_are_found_by_their_size(name, changed):
    model = seeded(stored_model_writes.MODELS[name]).double()
    weights = fedlocal.read_checkpoint(
        find_stored(f"78d0e80/model_writes/{name}"), model
    ).state_dict()
    watched = {"shift", "count", "norm.running_mean"} & weights.keys()
    assert {key for key in watched if weights[key].any()} == changed


def test_ambiguous_buffers_keep_the_values_of_the_model(caplog):
    model = seeded(stored_model_writes.MODELS["more_buffers"]).double()
    saved = fedlocal.read_checkpoint(find_stored("78d0e80/model_writes/more_buffers"), model)
    weights = saved.state_dict()
    assert weights["0.weight"].any() and weights["1.num_batches_tracked"] == 0
    assert "does not tell which buffers it holds" in caplog.text


@pytest.mark.parametrize(
    "name",
    sample([one for one in list_stored("folders/table/interrupted") if "05d290d" not in one], 4),
)
def test_an_unfinished_run_on_a_table_predicts_without_it(name, tmp_path):
    write_files(tmp_path / "files")
    rows = pd.read_csv("files/patients.csv")
    expected = fedlocal.predict(find_stored(name), rows, client=1)
    shutil.rmtree("files")
    before = digests(find_stored(name))
    pd.testing.assert_frame_equal(fedlocal.predict(find_stored(name), rows, client=1), expected)
    assert digests(find_stored(name)) == before


IMAGE_RUNS = [
    name.removesuffix("/image_format.json")
    for run in ("rotated_images", "streamed")
    for name in list_stored(f"folders/unfinished/{run}/image_format.json")
    if json.loads(find_stored(name).read_text())["images"].get("reading")
]


@pytest.mark.parametrize("name", sample(IMAGE_RUNS, 4))
def test_an_unfinished_run_on_images_predicts_without_them(name):
    folder = find_stored(name)
    reading = json.loads((folder / "image_format.json").read_text())["images"]["reading"]
    Image.new("L", reading["shape"][:-3:-1], color=255).save("white.png")
    answers = fedlocal.predict(folder, "white.png")
    weight, bias = fedlocal.read_checkpoint(folder).state_dict().values()
    mean, std = (torch.tensor(reading["scaling"][key]).double() for key in ("mean", "std"))
    white = ((1 - mean) / std)[:, None, None].expand(reading["shape"]).flatten()
    # Two classes have one logit.
    expected = (weight @ white + bias).sigmoid().item()
    assert answers.iloc[0, 2] == pytest.approx(expected, rel=1e-2, abs=0)


@pytest.mark.parametrize("name", sample(list_stored("folders/unfinished/instructions"), 7))
def test_adapters_are_named_by_their_base_model(name, tmp_path):
    pytest.importorskip("peft")
    shutil.copytree(find_stored(name).parents[1] / "text/model", tmp_path / "text/model")
    weights = fedlocal.read_checkpoint(find_stored(name)).state_dict()
    assert weights and all("lora_" in key and tensor.any() for key, tensor in weights.items())
