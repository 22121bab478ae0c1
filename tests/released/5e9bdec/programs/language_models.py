"""A GPT on a token file, and low-rank adapters of a model of Transformers."""

import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel

import fedlocal
from fedlocal.data import tokens
from fedlocal.models import CausalLM, gpt
from fedlocal.slots.inner.muon import Muon
from strategies import adamw, diloco, ffa_lora, flex_lora, flora


def with_fixed_weights(model):
    """Return the model in float64, with weights that do not depend on the version of PyTorch."""
    rng = np.random.default_rng(91)
    for name, parameter in sorted(model.double().named_parameters()):
        if "lora_B" not in name:
            parameter.data = torch.from_numpy(rng.normal(size=parameter.shape) / 3)
    return model


def show(name, model, strategy, **options):
    result = fedlocal.simulate(model, clients, strategy, 2, 4, test=test, device="cpu", **options)
    row = result.history[-1]
    numbers = (f"{row[key]:.7f}" for key in ("train_loss", "test_loss", "test_perplexity"))
    print(name, *numbers, row["tokens"], row["uplink_bytes"])
    return result


def base():
    sizes = {"n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2}
    config = GPT2Config(vocab_size=data.num_tokens, bos_token_id=0, eos_token_id=0, **sizes)
    return with_fixed_weights(GPT2LMHeadModel(config))


with tempfile.TemporaryDirectory() as place:
    file = Path(place) / "train.bin"
    (np.arange(300) ** 2 // 7 % 11).astype("uint16").tofile(file)
    data = tokens(file, context=8, max_tokens=250, num_clients=2)
    print(
        tuple(data.x_train.shape),
        data.num_tokens,
        data.x_train[3].tolist(),
        data.y_train[3].tolist(),
    )
    owners = torch.as_tensor(data.client_ids)
    clients = [(data.x_train[owners == k], data.y_train[owners == k]) for k in range(2)]
    test = data.x_test, data.y_test

    size = data.num_tokens
    small = with_fixed_weights(gpt((8,), size, size, layers=1, heads=2, width=8))
    show("adamw", small, adamw(0.01, decayed="matrices"), clip_norm=1.0)
    show("accumulate", small, diloco(0.01, 2), accumulate=2)
    show("muon", small, replace(diloco(0.01, 2), inner=Muon(0.01)))

    config = LoraConfig(r=2, lora_alpha=4, task_type="CAUSAL_LM")
    adapted = CausalLM(with_fixed_weights(get_peft_model(base(), config)))
    show("ffa_lora", adapted, ffa_lora(0.5, 2))
    show("flora", adapted, flora(0.5, 2, ranks=[1, 2]))
    result = show("flex_lora", adapted, flex_lora(0.5, 2))
    loaded = PeftModel.from_pretrained(base(), result.save_pretrained(Path(place) / "adapter"))
    weight = loaded.merge_and_unload().transformer.h[0].attn.c_attn.weight
    # peft may load adapters in float32.
    print(f"{weight.norm().item():.3f}")
