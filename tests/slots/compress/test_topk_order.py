"""Quantized top-k gives each kept value the same noise on every device."""

import pytest
import torch

from fedlocal.slots.compress import QSGD, QuantisedTopK, TopK
from tests.support import fake_cuda


def transmit(ratio, v):
    link = QuantisedTopK(TopK(ratio), QSGD(2))
    noise = torch.linspace(0, 1, link.noise_size(len(v))).to(v)
    return link.decode(link.encode(v, (), noise)[0], noise, len(v))


@pytest.mark.parametrize(("size", "ratio"), [(1000, 0.1), (1000, 0.01), (140_000, 0.001)])
def test_float64_takes_the_order_of_the_cpu(size, ratio):
    v = torch.randn(size, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    with fake_cuda.present(reordered=True):
        found = transmit(ratio, v.to("gpu")).cpu()
    torch.testing.assert_close(found, transmit(ratio, v), rtol=1e-12, atol=0)


def test_float32_stays_on_the_device():
    with fake_cuda.present() as gpu:
        transmit(0.1, torch.randn(1000).to("gpu"))
        assert gpu.count["to host"] == 0
