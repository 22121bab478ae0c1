"""A model on a GPU may create tensors on the CPU."""

import pytest
import torch
from torch import nn

import fedlocal
from strategies import fedavg
from tests.support import fake_cuda
from tests.support.problems.ragged import ragged_clients, small_model

pytestmark = pytest.mark.extended


class HostNoise(nn.Module):
    def forward(self, x):
        return x + torch.empty(x.shape).normal_().to(x.device) if self.training else x


@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
def test_noise_drawn_on_the_host_is_that_of_a_cpu_run(runtime):
    given = nn.Sequential(HostNoise(), small_model()), ragged_clients(), fedavg(0.1, 2), 2
    expected = fedlocal.simulate(*given, runtime=runtime, device="cpu").params
    with fake_cuda.present():
        found = fedlocal.simulate(*given, runtime=runtime, device="gpu").params.cpu()
    torch.testing.assert_close(found, expected)
