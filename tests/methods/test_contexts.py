"""The contexts of fedlocal, of `aggregate` and of the caller do not change what a hook computes."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch.nn import functional as F

from fedlocal import Method
from tests.methods.problem import TEST, assert_close, create_mlp, run

MODES = {
    "none": nullcontext,
    "no_grad": torch.no_grad,
    "inference": torch.inference_mode,
    "autocast": partial(torch.autocast, "cpu"),
    "disabled autocast": partial(torch.autocast, "cpu", enabled=False),
}


def take_mixed_steps(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(4):
        optimizer.zero_grad()
        with torch.autocast("cpu"):
            loss = F.cross_entropy(model(TEST[0].float()), TEST[1])
        (loss + model(TEST[0].float()).square().mean()).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("mode", MODES)
def test_autocast_in_train_uses_the_weights_of_each_step(mode):
    class Mixed(Method):
        def train(self, client, message):
            return take_mixed_steps(client.model)

        def aggregate(self, server, replies):
            with MODES[mode]():
                server.model.load_state_dict(dict(replies)[3])

    result = run(Mixed(), create_mlp().float(), rounds=1)
    assert_close(result.model.state_dict(), take_mixed_steps(create_mlp().float()), atol=0)
