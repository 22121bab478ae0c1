"""A private run's models state their epsilon, and only its owner can read its seed."""

import os
import shutil
from math import inf
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from fedlocal.config.build import build
from fedlocal.config.compose import compose
from fedlocal.report.command import main as report
from fedlocal.runs.local_run import run_to_result
from fedlocal.runs.results.model_privacy import Guarantee, read_dp_guarantee
from fedlocal.runs.results.pretrained import save_pretrained
from fedlocal.runs.results.result_files import save_tensors
from fedlocal.utils.systems import is_windows

SEED = "918273645546372819"
PLAIN = ("strategy=fedavg", "model=logistic", "K=4", "H=1", "rounds=3", f"seed={SEED}")
PRIVATE = (*PLAIN, "privacy=client", "privacy.noise=2")


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    assert os.umask(before) == 0o022 or is_windows()


def collect_modes(folder: Path, text: str = "") -> set[int]:
    files = filter(Path.is_file, folder.rglob("*"))
    return {file.stat().st_mode & 0o777 for file in files if text.encode() in file.read_bytes()}


@pytest.mark.extended
def test_a_copied_model_is_charged_even_in_a_run_on_other_data(summary, here):
    first = summary(*PRIVATE, name="first")["privacy"]
    summary(*PLAIN, "dataset=synthetic", name="other")
    for copy in ("copy.safetensors", "other/model.safetensors"):
        shutil.copy("first/model.safetensors", copy)
        summary(*PRIVATE, f"model.initial_weights={copy}")
        assert read_dp_guarantee(here / "run/model.safetensors") == (2 * first["epsilon"], 2e-5)


@pytest.mark.extended
def test_weights_of_unknown_origin_give_a_warning(cli, summary):
    summary(*PLAIN)
    shutil.copy("run/model.safetensors", "copy.safetensors")
    outcome = cli(*PRIVATE, "model.initial_weights=copy.safetensors")
    assert "copy.safetensors, whose origin is unknown" in outcome.out + outcome.err


@pytest.mark.extended
def test_a_result_saves_the_epsilon_of_all_rounds_and_hides_its_seed(here):
    line = " ".join([*PRIVATE, "checkpoint.best=test_loss"])
    result = run_to_result(build(compose(line).cfg).simulation, (), None, here / "state", False)
    assert result.best is not None and len(result.best.history) < 3
    result.save(here / "last")
    result.best.save(here / "best")
    found = [read_dp_guarantee(file) for file in here.glob("*/model*.safetensors")]
    assert found == [(result.privacy["epsilon"], 1e-5)] * 3
    assert collect_modes(here, SEED) == collect_modes(here / "state/checkpoint") == {0o600}


def test_metadata_are_reproducible(tmp_path):
    files = [tmp_path / f"{n}.safetensors" for n in range(8)]
    for file in files:
        save_tensors({"ä": torch.arange(3)}, file, Guarantee(inf, 0.1))
    assert len({file.read_bytes() for file in files}) == 1
    assert load_file(files[0])["ä"].tolist() == [0, 1, 2] and read_dp_guarantee(files[0]) == (
        inf,
        0.1,
    )


def test_a_negative_epsilon_is_refused(tmp_path):
    save_tensors({}, file := tmp_path / "a.safetensors", Guarantee(-1, 0))
    with pytest.raises(ValueError, match="must be at least 0"):
        read_dp_guarantee(file)


@pytest.mark.extended
def test_adapters_with_a_guarantee_load_in_peft(tmp_path):
    from peft import LoraConfig, PeftModel

    first, second = (torch.nn.Sequential(torch.nn.Linear(2, 2)) for _ in range(2))
    model = PeftModel(first, LoraConfig(target_modules=["0"]))
    save_pretrained(model, (), {}, tmp_path, Guarantee(2, 0.1))
    assert read_dp_guarantee(tmp_path / "adapter_model.safetensors") == (2, 0.1)
    PeftModel.from_pretrained(second, tmp_path)


@pytest.mark.extended
@pytest.mark.each_value(keep=["private-local", "private-stacked"])
@pytest.mark.parametrize("launcher", ["local", "stacked"])
@pytest.mark.parametrize(
    ("settings", "text", "mode"),
    [(PRIVATE, SEED, 0o600), (PLAIN, "", 0o644)],
    ids=["private", "plain"],
)
def test_only_private_runs_hide_their_seed(cli, here, launcher, settings, text, mode):
    assert cli(*settings, "tracking=tensorboard").code == 0
    cli("-m", *settings, "lr=0.1,0.2,-1", f"hydra/launcher={launcher}", "hydra.sweep.dir=sweep")
    report(["sweep", "--out", "report", "--table", "paper.md"])
    assert collect_modes(here, text) == {mode}
    assert (here / "sweep/failed.txt").stat().st_mode & 0o777 == mode
    assert (here / "sweep/0/model.safetensors").stat().st_mode & 0o777 == 0o644
