"""A run folder can hold only the adapter of a user's peft model."""

import pytest
import torch
from torch import nn

import fedlocal
from strategies import fedavg

pytestmark = pytest.mark.extended

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
BOTH = pytest.mark.parametrize("kind", [fedavg, fedlocal.Method])
MINE = """
import bitsandbytes as bnb
import peft
from torch import nn

def net(shape, outputs, bits):
    layer = bnb.nn.Linear4bit(64, 64, False)
    if bits == 8:
        layer = bnb.nn.Linear8bitLt(64, 64, False, has_fp16_weights=False)
    base = nn.Sequential(nn.Linear(shape[0], 64), layer.to("cpu"), nn.Linear(64, outputs))
    return peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=["0", "2"]))
"""


@pytest.fixture
def peft():
    return pytest.importorskip("peft")


def build_base():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))


def adapt(peft):
    return peft.get_peft_model(build_base(), peft.LoraConfig(r=2, target_modules=["0"]))


def run(model, kind):
    return fedlocal.simulate(model, [(X, Y)], kind(0.5, 2), 1, device="cpu")


@BOTH
def test_peft_loads_the_adapter_and_a_later_save_replaces_it(peft, kind, tmp_path):
    result = run(adapt(peft), kind)
    result.save(tmp_path)
    result.save(tmp_path, adapter_only=True)
    assert not (tmp_path / "model.safetensors").exists()
    loaded = peft.PeftModel.from_pretrained(build_base(), tmp_path / "adapter")
    assert loaded(X).equal(result.model(X)) and not loaded(X).equal(build_base()(X))
    result.save(tmp_path)
    assert (tmp_path / "model.safetensors").exists() and not (tmp_path / "adapter").exists()


@BOTH
def test_no_trained_tensor_is_lost(peft, kind, tmp_path, caplog):
    models = {"exactly one peft model": build_base(), "lacks": adapt(peft).requires_grad_()}
    for reason, model in models.items():
        folder = run(model, kind).save(tmp_path / reason, adapter_only=True)
        assert (folder / "model.safetensors").exists()
        assert "whole model is saved" in caplog.messages[-1] and reason in caplog.messages[-1]


@pytest.mark.parametrize("bits", [4, pytest.param(8, marks=pytest.mark.slow)])
def test_the_command_saves_the_adapter_of_a_quantized_model(peft, bits, cli, summary, here):
    pytest.importorskip("bitsandbytes")
    (here / "mine.py").write_text(MINE)
    rows = (f"{x[0]:.3f},{x[1]:.3f},{'ab'[y]}\n" for x, y in zip(X, Y, strict=True))
    (here / "t.csv").write_text("u,v,y\n" + "".join(rows))
    given = "dataset=csv dataset.path=t.csv dataset.target=y partition=iid K=2 H=2 rounds=1"
    given = f"{given} model=own model._target_=mine.net +model.bits={bits}".split()
    own = "strategy=own", "strategy._target_=fedlocal.Method"
    whole = summary(*given, "strategy=fedavg", name="whole")
    assert len(fedlocal.predict("whole", "t.csv")) == len(X)
    for method in (["strategy=fedavg"], own):
        found = summary(*given, *method, "model.adapter_only=true")
        for key in ("test_loss", "uplink_bytes"):
            assert found[key] == pytest.approx(whole[key])
        assert [one.name for one in here.glob("run/**/*.safetensors")] == [
            "adapter_model.safetensors"
        ]
    with pytest.raises(ValueError, match=r"without its base model.*PeftModel\.from_pretrained"):
        fedlocal.predict("run", "t.csv")
    assert (
        "without its base model" in cli(*given, "model.initial_weights=run/model.safetensors").err
    )
    assert "model.adapter_only must be" in cli(*given, "model.adapter_only=half").err


def test_saving_again_keeps_an_adapter_that_the_user_wrote(tmp_path):
    clients = [(torch.eye(2), torch.arange(2))]
    result = fedlocal.simulate(lambda k: torch.nn.Linear(2, 2), clients, fedlocal.Method(), 1)
    (result.save(tmp_path) / "adapter").mkdir()
    assert (result.save(tmp_path) / "adapter").is_dir()
