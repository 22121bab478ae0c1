"""The adapters of a user's own model, written for peft."""

import json
import pickle

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from tests.support.problems.adapted import DATA, adapted, simulate
from tests.support.problems.ragged import ragged_clients, small_model

X = torch.from_numpy(DATA[0][0])

# In peft 0.17, `unload` leaves this attribute on the base models that the tests build.
pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:Already found a `peft_config`:UserWarning"),
]


@pytest.mark.each_value(keep=["config1-flora"])
@pytest.mark.parametrize("name", ["fedavg", "ffa_lora", "flex_lora", "flora"])
@pytest.mark.parametrize("config", [{}, {"use_rslora": True, "rank_pattern": {"0": 2}}])
def test_peft_loads_the_trained_model(tmp_path, caplog, name, config):
    from peft import PeftModel

    result = simulate(nn.Sequential(adapted(**config)), getattr(strategies, name)(0.02, 3))
    before = result.model(X)
    pickle.loads(pickle.dumps(result)).save_pretrained(tmp_path / "new")
    result.save_pretrained(tmp_path / "new")
    back = PeftModel.from_pretrained(adapted().unload(), tmp_path / "new")
    assert (back(X) - before).abs().max() < 1e-6 and torch.equal(result.model(X), before)
    assert "lacks" not in caplog.text
    assert (result.save(tmp_path / "run") / "model.safetensors").exists()


@pytest.mark.parametrize(
    ("strategy", "given", "warns"),
    [
        (strategies.fedavg(0.02, 3), {"personal": ["*lora_B*"]}, True),
        (strategies.local_only(0.02, 3), {}, True),
        (strategies.ditto(0.02, 3), {}, False),
    ],
)
def test_each_client_gets_its_own_adapter(tmp_path, caplog, strategy, given, warns):
    from peft import PeftModel

    result = simulate(adapted(), strategy, **given)
    result.save_pretrained(tmp_path)
    outputs = [result.client_model(client)(X) for client in range(len(DATA))]
    for client, expected in enumerate(outputs):
        back = PeftModel.from_pretrained(adapted().unload(), tmp_path / f"clients/{client}")
        assert (back(X) - expected).abs().max() < 1e-6
    assert (outputs[0] - outputs[1]).abs().max() > 0.01
    assert ("has no client's trained model; the personalized models are in" in caplog.text) == warns
    simulate(adapted(), strategies.fedavg(0.02, 1), 1).save_pretrained(tmp_path)
    assert not (tmp_path / "clients").exists()


def test_merged_adapters_are_right_without_the_patterns(tmp_path):
    """As vLLM reads them: every layer is scaled by lora_alpha / r, and none has a larger rank."""
    from peft import LoraConfig, PeftModel, get_peft_model
    from safetensors.torch import load_file

    def base():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(40, 35), nn.Linear(35, 30)).double()

    config = LoraConfig(r=2, lora_alpha=4, target_modules=["0", "1"])
    result = simulate(get_peft_model(base(), config), strategies.flora(0.02, 3))
    result.save_pretrained(tmp_path)
    stored = json.loads((tmp_path / "adapter_config.json").read_text())
    factors, plain = load_file(tmp_path / "adapter_model.safetensors"), base()
    assert stored["r"] == stored["lora_alpha"] == 35
    for name, layer in plain.named_children():
        a, b = (factors[f"base_model.model.{name}.lora_{side}.weight"] for side in "AB")
        layer.weight.data += stored["lora_alpha"] / stored["r"] * b @ a
    for back in (plain, PeftModel.from_pretrained(base(), tmp_path)):
        assert (back(X) - result.model(X)).abs().max() < 1e-6


def test_what_peft_does_not_write_is_named(tmp_path, caplog):
    model = nn.Sequential(adapted(), nn.Linear(30, 30).double())
    simulate(model, strategies.fedavg(0.02, 1), 1).save_pretrained(tmp_path)
    assert "lacks 2 tensors that the run has changed (first: 1.bias)" in caplog.text


def test_another_model_is_refused(tmp_path):
    result = fedlocal.simulate(small_model(), ragged_clients(), strategies.fedavg(), 1)
    with pytest.raises(ValueError, match=r"this model holds none; result\.save\(FOLDER\)"):
        result.save_pretrained(tmp_path)
