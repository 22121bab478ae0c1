"""`model.initial_weights`: a run that starts from the weights in a file or a run folder."""

from math import inf

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import fedlocal
from fedlocal.builders.initial_weights import StoredWeights, load_weights
from strategies import fedavg
from tests.support.released import find_stored
from tests.support.run_folders import digests

pytestmark = pytest.mark.extended

SHORT = ("H=5", "rounds=2")


@pytest.fixture
def weights(cli, here) -> dict[str, torch.Tensor]:
    assert cli(*SHORT, "hydra.run.dir=first").code == 0
    return load_file(here / "first/model.safetensors")


def test_a_run_starts_from_the_weights_of_another(cli, here, weights):
    torch.save(weights, here / "weights.pt")
    for file in ("first/model.safetensors", "weights.pt"):
        still = cli(*SHORT, "lr=1e-30", f"model.initial_weights={file}", f"hydra.run.dir={file}-2")
        assert still.code == 0, still.err
        end = load_file(here / f"{file}-2/model.safetensors")
        assert all(torch.equal(end[name], weights[name]) for name in weights)


STILL = (*SHORT, "lr=1e-30", "hydra.run.dir=next")


def stop(folder):
    """Make a run that has kept its checkpoint unfinished, and return its last weights."""
    last = load_file(folder / "model.safetensors")
    last = {name: tensor.clone() for name, tensor in last.items()}
    for name in ("summary.json", "model.safetensors"):
        (folder / name).unlink()
    return last


def test_a_run_starts_from_the_folder_of_a_finished_run(cli, weights):
    assert cli(*STILL, "model.initial_weights=first").code == 0
    torch.testing.assert_close(load_file("next/model.safetensors"), weights, rtol=0, atol=0)


@pytest.mark.parametrize(
    "given",
    [
        "strategy=fedlocal.Method",
        "model.frozen=[first_layers] model.initial_weights=first seed=1",
    ],
)
def test_a_run_starts_from_the_folder_of_an_unfinished_run(cli, here, weights, given):
    assert cli(*SHORT, *given.split(), "checkpoint.keep=true", "hydra.run.dir=cut").code == 0
    last = stop(here / "cut")
    assert cli(*STILL, "model.initial_weights=cut").code == 0
    torch.testing.assert_close(load_file("next/model.safetensors"), last, rtol=0, atol=0)
    assert "and the model has" in cli("model.hidden=[7]", "model.initial_weights=cut").refused


def test_parameters_that_a_checkpoint_lacks_are_named(cli, here):
    assert cli(*SHORT, "strategy=fedper", "checkpoint.keep=true", "hydra.run.dir=cut").code == 0
    stop(here / "cut")
    assert "lacks the personal layers" in cli(*STILL, "model.initial_weights=cut").refused
    outcome = cli(*STILL, "model.initial_weights=cut", "accept=[initial_weights]")
    assert outcome.code == 0
    assert "has no frozen or personal parameters" in outcome.out + outcome.err


@pytest.mark.parametrize(
    "options", [{}, {"buffers": "frozen"}, {"buffers": "personal"}, {"personal": ["2.bias"]}]
)
def test_the_checkpoint_of_a_call_shows_its_personal_parts(tmp_path, options):
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))
    clients = [(torch.arange(12.0).reshape(4, 3).sin(), torch.arange(4) % 2)] * 2
    fedlocal.simulate(model, clients, fedavg(0.1, 1), 1, resume=tmp_path, **options)
    assert StoredWeights.read(tmp_path).has_personal_parts == ("personal" in str(options))


@pytest.mark.parametrize("name", ["3f2cf00/folders/interrupted", "8fb1f4b/folders/interrupted"])
def test_a_run_starts_from_a_stored_checkpoint(cli, name):
    folder = find_stored(name)
    before = digests(folder)
    given = "dataset=synthetic", "model=logistic", "dtype=float64"
    assert cli(*STILL, *given, f"model.initial_weights={folder}").code == 0
    expected = fedlocal.read_checkpoint(folder).state_dict()
    torch.testing.assert_close(load_file("next/model.safetensors"), expected)
    assert digests(folder) == before


@pytest.mark.parametrize("is_private", [False, True])
def test_an_unfinished_run_on_the_same_data_counts_for_privacy(summary, here, is_private):
    pytest.importorskip("dp_accounting")
    private = "privacy=client", "privacy.noise=2"
    first = summary(*SHORT, *private * is_private, "checkpoint.keep=true", name="cut")
    stop(here / "cut")
    given = *SHORT, *private, "seed=1"
    alone = summary(*given, name="alone")["privacy"]["epsilon"]
    total = summary(*given, "model.initial_weights=cut", name="next")["privacy"]["epsilon"]
    assert total == (pytest.approx(alone + first["privacy"]["epsilon"]) if is_private else inf)


def test_weights_that_do_not_fit_are_refused(cli, here, weights):
    narrow = cli("model.hidden=[7]", "model.initial_weights=first/model.safetensors")
    assert "has 1.weight of shape [128, 64], and the model has 1.weight of shape [7, 64]" in (
        narrow.refused
    )
    last = sorted(weights)[-1]
    save_file({name: weights[name] for name in weights if name != last}, here / "few.safetensors")
    assert f"has no {last}, and the model has {last} of shape" in (
        cli("model.initial_weights=few.safetensors").refused
    )
    save_file(weights | {"more": torch.ones(1)}, here / "more.safetensors")
    assert "has more of shape [1], and the model has no more" in (
        cli("model.initial_weights=more.safetensors").refused
    )


def test_weights_of_integers_are_refused(cli, here, weights):
    torch.save({name: tensor.int() for name, tensor in weights.items()}, here / "whole.pt")
    said = cli("model.initial_weights=whole.pt").refused
    assert "has 1.weight of shape [128, 64] of integers, and the model has 1.weight of" in said


def test_other_weights_are_another_run(cli, here, weights):
    torch.save(weights, here / "weights.pt")
    given = (*SHORT, "model.initial_weights=weights.pt", "hydra.run.dir=run")
    assert cli(*given).code == 0
    assert "(finished before)" in cli(*given).out
    torch.save({name: tensor + 1 for name, tensor in weights.items()}, here / "weights.pt")
    assert "started from other weights: weights.pt has changed; use" in cli(*given).refused


@pytest.mark.parametrize("name", ["a.safetensors", "a.pt"])
def test_files_without_weights_are_refused(cli, here, name):
    assert "there is no file" in cli(f"model.initial_weights={name}").refused
    (here / name).write_text("no tensors")
    assert f"cannot read {name} as tensors by name" in cli(f"model.initial_weights={name}").refused


def test_weights_in_the_checkpoint_of_another_program(tmp_path):
    model, other = nn.Linear(2, 3), nn.Linear(2, 3)
    prefixed = {f"module.{name}": tensor for name, tensor in model.state_dict().items()}
    torch.save({"epoch": 3, "state_dict": prefixed}, tmp_path / "a.pt")
    load_weights(other, tmp_path / "a.pt")
    assert torch.equal(model.weight, other.weight) and torch.equal(model.bias, other.bias)


def test_a_setting_of_the_model_may_refer_to_another_setting(cli, here):
    done = cli(*SHORT, "model.hidden=[${H}]", "hydra.run.dir=run")
    assert done.code == 0, done.err
    assert load_file(here / "run/model.safetensors")["1.weight"].shape == (5, 64)


def test_weights_of_a_table_with_other_classes_are_named(cli, here):
    for name, classes in (("one", ("cat", "dog")), ("two", ("ant", "cat"))):
        rows = "".join(f"{at / 7},{classes[at % 2]}\n" for at in range(40))
        (here / f"{name}.csv").write_text(f"size,label\n{rows}")
    table = (*SHORT, "dataset=csv", "dataset.target=label", "partition=iid", "K=2")
    assert cli(*table, "dataset.path=one.csv", "hydra.run.dir=one").code == 0
    done = cli(*table, "dataset.path=two.csv", "model.initial_weights=one/model.safetensors")
    assert "has 'ant', and the classes are cat, dog" in done.refused
