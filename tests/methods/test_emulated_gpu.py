"""A `fedlocal.Method` keeps its models, batches and messages on the device."""

import pytest

from fedlocal import Method
from fedlocal.rounds.attacks import Mimic
from fedlocal.slots.compress import ErrorFeedback, TopK
from fedlocal.slots.inner import Momentum
from tests.methods.problem import assert_close, draw_examples, load_example, run


@pytest.mark.parametrize(
    ("name", "kind"), [("scaffold_method", "Scaffold"), ("fd", "FD"), ("feddf", "FedDF")]
)
def test_the_numbers_are_those_of_the_cpu(name, kind, gpu):
    method = getattr(load_example(name), kind)(0.2, 2)
    on_cpu, on_gpu = (
        run(method, rounds=2, device=device, public=draw_examples(4, 11)[0])
        for device in ("cpu", "gpu")
    )
    assert on_gpu.params.device.type != "cpu"
    assert_close(on_gpu.history[-1]["test_loss"], on_cpu.history[-1]["test_loss"], atol=1e-10)


@pytest.mark.parametrize("uplink", [None, ErrorFeedback(TopK(0.3))])
def test_the_protocol_stays_on_the_device(uplink, gpu):
    settings = {"inner": Momentum(0.1), "clip_norm": 0.5, "uplink": uplink, "attack": Mimic()}
    on_cpu, on_gpu = (run(Method(period=2), rounds=2, device=d, **settings) for d in ("cpu", "gpu"))
    assert_close(on_gpu.params.cpu(), on_cpu.params, atol=1e-10)
