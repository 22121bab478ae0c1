"""The stand-in for a GPU keeps the rules that the other tests rely on."""

import gc
import inspect

import pytest
import torch

from tests.support import fake_cuda


@pytest.mark.parametrize("name", [*fake_cuda.AS_IN_CUDA])
def test_its_functions_are_those_of_cuda(name):
    ours, theirs = fake_cuda.AS_IN_CUDA[name], getattr(torch.cuda, name)
    names = [*inspect.signature(ours).parameters]
    assert not names or [*inspect.signature(theirs).parameters][: len(names)] == names


def test_it_refuses_what_gpus_refuse():
    with fake_cuda.present(float64=False):
        x = torch.ones(3, device="gpu")
        for wide in (x.double, lambda: x.sum(dtype=torch.float64), lambda: x.to("cpu", float)):
            with pytest.raises(TypeError, match="float64"):
                wide()
        for mixed in (lambda: x + torch.ones(3), lambda: torch.cat([x, torch.ones(1)])):
            with pytest.raises(RuntimeError, match="cpu and gpu:0"):
                mixed()
        with pytest.raises(TypeError, match="to numpy"):
            x.numpy()
        assert (x * 2 + torch.tensor(1.0)).tolist() == [3.0, 3.0, 3.0]


def test_a_capture_changes_nothing_and_a_replay_repeats_it(gpu):
    x, graph = torch.ones(4, device="gpu"), torch.gpu.CUDAGraph()
    with torch.gpu.graph(graph):
        x.add_(2 * x)
    assert x.tolist() == [1] * 4
    gpu.reset()
    graph.replay()
    graph.replay()
    assert (gpu.count["kernels"], gpu.count["bytes"]) == (4, 2 * 5 * x.nbytes)
    assert x.tolist() == [9] * 4


@pytest.mark.parametrize(
    "work", [lambda x: x.sum().item(), lambda x: x[x > 0], lambda x: torch.ones(1).to(x.device)]
)
def test_a_capture_refuses_waits_and_copies(gpu, work):
    x = torch.ones(4, device="gpu")
    with pytest.raises(RuntimeError, match="captur"), torch.gpu.graph(torch.gpu.CUDAGraph()):
        work(x)


def test_polling_and_the_graph_context_are_waits_but_a_bare_capture_is_none(gpu):
    stream, graph = torch.gpu.Stream(), torch.gpu.CUDAGraph()
    with torch.gpu.stream(stream):
        graph.capture_begin()
        graph.capture_end()
    event = stream.record_event()
    torch.gpu.current_stream().wait_event(event)
    assert gpu.count["wait"] == 0
    for wait in (event.query, event.synchronize, stream.query, stream.synchronize):
        wait()
    with torch.gpu.graph(torch.gpu.CUDAGraph()):
        assert gpu.count["wait"] == 5


def test_tensors_and_pools_cannot_exceed_the_capacity(gpu):
    gc.collect()
    gpu.capacity = gpu.used + 1000
    kept = torch.ones(200, device="gpu")
    assert torch.gpu.mem_get_info() == (200, gpu.total_memory)
    with pytest.raises(torch.OutOfMemoryError):
        kept.clone()
    with pytest.raises(torch.OutOfMemoryError), torch.gpu.graph(torch.gpu.CUDAGraph()):
        kept.clone()
    assert kept[:50].clone().nbytes == 200


def test_a_fraction_of_the_memory_is_a_limit_too(gpu):
    torch.gpu.set_per_process_memory_fraction((gpu.used + 1000) / gpu.total_memory)
    with pytest.raises(torch.OutOfMemoryError):
        torch.ones(1 << 20, device="gpu")
