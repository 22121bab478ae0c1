"""Models and batches that work in plain PyTorch on CUDA also work in a run."""

import gc
import math
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset, default_collate

import fedlocal
from fedlocal import Loop, Vmapped
from fedlocal.models import CausalLM
from strategies import fedavg
from tests.support.host_cuda.rounding import noise_generator, perturb_sums

pytestmark = pytest.mark.extended

BATCH_SIZE = 2
EVALUATE = fedlocal.Evaluate(batch_size=BATCH_SIZE)
RECORDED = Vmapped(program="recorded")


def train_model(model, clients, device="cuda", period=2, **options):
    options |= {"device": device, "progress": False}
    return fedlocal.simulate(model, clients, fedavg(0.1, period), 1, BATCH_SIZE, **options)


def assert_same_as_cpu(model, clients, **options):
    """Compare the trained parameters, and return the executor on CUDA."""
    found = train_model(model, clients, **options)
    expected = train_model(model, clients, "cpu", **options | {"runtime": Loop()})
    assert found.params.is_cuda
    torch.testing.assert_close(found.params.cpu(), expected.params)
    return found.executor


class Segmenter(nn.Module):
    def __init__(self):
        super().__init__()
        blocks = [nn.Sequential(nn.Conv2d(8, 8, 1), nn.Tanh(), nn.Sigmoid()) for _ in range(14)]
        self.layers = nn.Sequential(nn.Conv2d(1, 8, 1), *blocks, nn.Conv2d(8, 2, 1))

    def forward(self, x):
        return self.layers(x)


def measure_peak_bytes(function):
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    function()
    return torch.cuda.max_memory_allocated() - before


def create_masks(count):
    return torch.randn(count, 1, 64, 64), torch.randint(2, (count, 64, 64))


def take_plain_step():
    x, y = create_masks(BATCH_SIZE)
    F.cross_entropy(Segmenter().cuda()(x.cuda()), y.cuda()).backward()


def measure_memory_ratio():
    def run_loop():
        train_model(Segmenter(), [create_masks(8)], evaluate=EVALUATE, runtime=Loop())

    return measure_peak_bytes(run_loop) / measure_peak_bytes(take_plain_step)


def test_a_loop_with_its_checks_needs_less_than_twice_the_memory_of_a_step(on_driver):
    assert 1 < on_driver(measure_memory_ratio) < 2


def compare_with_memory_limit():
    step_bytes = measure_peak_bytes(take_plain_step)
    torch.cuda.empty_cache()
    limit = torch.cuda.memory_reserved() + 2 * step_bytes
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
    try:
        with torch.backends.cudnn.flags(enabled=True, allow_tf32=False):
            clients = [create_masks(4), create_masks(4)]
            return assert_same_as_cpu(Segmenter(), clients, evaluate=EVALUATE)
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


def test_the_default_runtime_trains_in_twice_the_memory_of_a_step(on_driver):
    assert "one client at a time" in on_driver(compare_with_memory_limit)


def train_lora_three_times():
    import peft
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    noise_generator.manual_seed(0)
    # Smaller models do not magnify the rounding, and fewer tokens have only one order of sums.
    sizes = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 12}
    base = LlamaForCausalLM(LlamaConfig(vocab_size=64, num_attention_heads=4, **sizes)).bfloat16()
    model = CausalLM(peft.get_peft_model(base, peft.LoraConfig(r=8, lora_alpha=16)))
    tokens = torch.randint(64, (2, 385))
    clients = [(tokens[:, :-1], tokens[:, 1:])]
    return [train_model(model, clients, period=1, runtime=Loop()).history for _ in range(3)]


@pytest.mark.slow
def test_lora_on_a_bfloat16_base_is_accepted_although_flash_attention_varies(on_driver):
    for history in on_driver(train_lora_three_times):
        assert math.isfinite(history[-1]["train_loss"])


class LinearWithoutCudnn(nn.Linear):
    """Switches cuDNN off, like the CTC loss of Transformers."""

    def forward(self, x):
        with torch.backends.cudnn.flags(enabled=False):
            return super().forward(x)


def compare_with_cudnn_flags():
    assert_same_as_cpu(LinearWithoutCudnn(4, 3), [(torch.randn(8, 4), torch.arange(8) % 3)])


def test_a_model_may_set_the_flags_of_cudnn(on_driver):
    on_driver(compare_with_cudnn_flags)


@dataclass
class Batch:
    x: torch.Tensor
    lengths: torch.Tensor
    y: torch.Tensor


def collate_dataclass(examples):
    return Batch(*default_collate(examples))


def create_sequence_clients(collate):
    examples = TensorDataset(torch.randn(8, 4, 2), 1 + torch.arange(8) % 4, torch.arange(8) % 3)
    return [DataLoader(examples, BATCH_SIZE, collate_fn=collate)]


def compare_with_dataclass():
    def forward(model, batch):
        return model(batch.x.flatten(1)), batch.y

    assert_same_as_cpu(nn.Linear(8, 3), create_sequence_clients(collate_dataclass), forward=forward)


def test_a_batch_may_be_a_dataclass(on_driver):
    on_driver(compare_with_dataclass)


def compare_with_packing(moves_lengths):
    def forward(model, batch):
        x, lengths, y = batch
        lengths = lengths.cpu() if moves_lengths else lengths
        packed = nn.utils.rnn.pack_padded_sequence(x, lengths, True, enforce_sorted=False)
        return model(packed)[1][0], y

    assert_same_as_cpu(nn.GRU(2, 3), create_sequence_clients(default_collate), forward=forward)


def catch_packing_error():
    with pytest.raises(ValueError) as error:
        compare_with_packing(moves_lengths=False)
    return str(error.value)


def test_lengths_on_the_gpu_get_advice_that_works(on_driver):
    assert "lengths.cpu()" in on_driver(catch_packing_error)
    on_driver(compare_with_packing, True)


class BiasedAttention(nn.Module):
    """The bias follows a single number in the vector of parameters, so its view is unaligned."""

    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(1))
        self.bias = nn.Parameter(torch.zeros(1, 2, 8, 8))

    def forward(self, x):
        x = x * self.gain
        return F.scaled_dot_product_attention(x, x, x, self.bias).mean((1, 2))


def compare_with_attention_bias(runtime):
    clients = [(torch.randn(8, 2, 8, 8), torch.arange(8)) for _ in range(2)]
    assert_same_as_cpu(BiasedAttention(), clients, runtime=runtime)


@pytest.mark.parametrize("runtime", [Loop(), RECORDED], ids=["loop", "recorded"])
def test_fused_attention_takes_a_parameter_at_any_offset(on_driver, runtime):
    on_driver(compare_with_attention_bias, runtime)


def compare_with_varying_sums():
    model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.Tanh(), nn.Flatten(), nn.Linear(8, 3)).double()
    clients = [(torch.randn(8, 1, 4, 4), torch.arange(8) % 3) for _ in range(2)]
    with perturb_sums(4 * torch.finfo(torch.float64).eps):
        return assert_same_as_cpu(model, clients, runtime=RECORDED, deterministic=False)


def test_varying_sums_keep_the_cuda_graph(on_driver):
    assert "captured as a CUDA graph" in on_driver(compare_with_varying_sums)
