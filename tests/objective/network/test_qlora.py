"""QLoRA with Transformers and peft equals a plain loop, also with gradient accumulation."""

import pytest
import torch
from torch.utils.data import DataLoader, default_collate

import fedlocal
from strategies import fedavg

pytestmark = pytest.mark.slow

TOKENS = torch.randint(50, (4, 8), generator=torch.Generator().manual_seed(0))
EXAMPLES = [
    {"input_ids": row, "labels": row.masked_fill(torch.arange(8) < 2 * at, -100)}
    for at, row in enumerate(TOKENS)
]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    for name in ("bitsandbytes", "peft"):
        pytest.importorskip(name)
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    widths = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
    folder = tmp_path_factory.mktemp("base")
    LlamaForCausalLM(LlamaConfig(vocab_size=50, num_hidden_layers=1, **widths)).save_pretrained(
        folder
    )
    return folder


def load_base(folder, bits):
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    config = BitsAndBytesConfig(**{f"load_in_{bits}bit": True})
    base = AutoModelForCausalLM.from_pretrained(
        folder, quantization_config=config, device_map="cpu"
    )
    for layer in base.modules():
        layer.support_avx512bf16_for_cpu = False
    return base


def compute_loss(model, batch):
    return model(**batch, use_cache=False).loss


@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize("kind", [fedavg, fedlocal.Method])
@pytest.mark.parametrize("accumulate", [1, 3])
def test_a_run_equals_a_plain_loop(stored, bits, kind, accumulate, tmp_path):
    import peft

    base = peft.prepare_model_for_kbit_training(load_base(stored, bits), False)
    torch.manual_seed(0)
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, task_type="CAUSAL_LM")).train()
    options = {"forward": compute_loss, "accumulate": accumulate, "device": "cpu"}
    result = fedlocal.simulate(model, [DataLoader(EXAMPLES, 4)], kind(0.5, 2), 2, **options)
    trained = [one for one in model.parameters() if one.requires_grad]
    optimizer = torch.optim.SGD(trained, 0.5)
    batch = default_collate(EXAMPLES)
    for _ in range(4):
        optimizer.zero_grad()
        compute_loss(model, batch).backward()
        optimizer.step()
    torch.testing.assert_close(result.params, torch.nn.utils.parameters_to_vector(trained))
    result.save(tmp_path, adapter_only=True)
    loaded = peft.PeftModel.from_pretrained(load_base(stored, bits), tmp_path / "adapter")
    assert result.history[-1]["train_loss"] == pytest.approx(compute_loss(loaded, batch).item())
