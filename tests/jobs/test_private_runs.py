"""A private run's models state their epsilon, and only its owner can read its seed."""

import shutil
from math import inf

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from fedlocal.builders.run import build
from fedlocal.data import digits
from fedlocal.runs.local_run import run_to_result
from fedlocal.runs.results.pretrained import save_pretrained
from fedlocal.runs.results.tensor_files import Guarantee, read_dp_guarantee, save_tensors
from fedlocal.settings.compose import compose

PLAIN = ("strategy=fedavg", "model=logistic", "K=4", "H=1", "rounds=3")
PRIVATE = (*PLAIN, "privacy=client", "privacy.noise=2")


@pytest.mark.extended
def test_a_copied_model_is_charged_even_in_a_run_on_other_data(summary, here):
    first = summary(*PRIVATE, name="first")["privacy"]
    summary(*PLAIN, "dataset=synthetic", name="other")
    for copy in ("copy.safetensors", "other/model.safetensors"):
        shutil.copy("first/model.safetensors", copy)
        summary(*PRIVATE, f"model.initial_weights={copy}")
        assert read_dp_guarantee(here / "run/model.safetensors") == Guarantee(
            2 * first["epsilon"], 2e-5
        )


@pytest.mark.extended
def test_weights_of_unknown_origin_give_a_warning(cli, summary):
    summary(*PLAIN)
    shutil.copy("run/model.safetensors", "copy.safetensors")
    outcome = cli(*PRIVATE, "model.initial_weights=copy.safetensors")
    assert "copy.safetensors, whose origin is unknown" in outcome.out + outcome.err


@pytest.mark.extended
def test_a_result_saves_the_epsilon_of_all_rounds(here):
    data = digits()
    np.savez(
        "d.npz", x_train=data.x_train, y_train=data.y_train, x_test=data.x_test, y_test=data.y_test
    )
    line = " ".join([*PRIVATE, "dataset=npz dataset.path=d.npz checkpoint.best=test_loss"])
    result = run_to_result(build(compose(line).cfg).simulation, (), None, here / "state", False)
    assert result.best is not None and len(result.best.history) < 3
    result.save(here / "last")
    result.best.save(here / "best")
    found = [read_dp_guarantee(file) for file in here.glob("*/model*.safetensors")]
    assert found == [Guarantee(result.privacy["epsilon"], 1e-5)] * 4
    assert result.best.privacy["epsilon"] < result.privacy["epsilon"] < inf


def test_metadata_are_reproducible(tmp_path):
    files = [tmp_path / f"{n}.safetensors" for n in range(8)]
    for file in files:
        save_tensors({"ä": torch.arange(3)}, file, Guarantee(inf, 0.1))
    assert len({file.read_bytes() for file in files}) == 1
    assert load_file(files[0])["ä"].tolist() == [0, 1, 2] and read_dp_guarantee(
        files[0]
    ) == Guarantee(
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
    assert read_dp_guarantee(tmp_path / "adapter_model.safetensors") == Guarantee(2, 0.1)
    PeftModel.from_pretrained(second, tmp_path)
