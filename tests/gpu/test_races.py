"""The simulated GPU raises where streams race, and accepts programs that order their work."""

import random
from contextlib import nullcontext

import pytest
import torch

from tests.support import fake_cuda
from tests.support.fake_cuda import RaceError

pytestmark = pytest.mark.usefixtures("gpu")


def create_streams(count):
    """Return new streams, whose work comes after all that is queued."""
    torch.gpu.synchronize()
    return [torch.gpu.Stream() for _ in range(count)]


def run_on(stream, function, *args):
    with torch.gpu.stream(stream):
        return function(*args)


def capture(stream, function, pool=None):
    graph = torch.gpu.CUDAGraph()
    with torch.gpu.graph(graph, pool, stream):
        function()
    return graph


def expect_race(is_race, match=None):
    return pytest.raises(RaceError, match=match) if is_race else nullcontext()


def train_on_lanes(mistake=None):
    """Square and add four inputs on two lanes; each mistake removes a wait or shares something."""
    main, streams = torch.gpu.current_stream(), create_streams(2)
    buffers = [torch.zeros(3, device="gpu") for _ in streams]
    if mistake == "buffer":
        buffers[1] = buffers[0]
    pool = torch.gpu.graph_pool_handle() if mistake == "pool" else None
    graphs = [
        capture(streams[0] if mistake == "capture stream" else stream, buffer.square_, pool)
        for stream, buffer in zip(streams, buffers, strict=True)
    ]
    total, inputs = torch.zeros(3, device="gpu"), torch.arange(4.0, device="gpu")
    for wave in inputs.view(2, 2):
        for stream, buffer, graph, value in zip(streams, buffers, graphs, wave, strict=True):
            if mistake != "first wait":
                stream.wait_stream(main)
            run_on(stream, buffer.copy_, value)
            run_on(stream, graph.replay)
        for stream, buffer in zip(streams, buffers, strict=True):
            if mistake != "last wait":
                main.wait_stream(stream)
            total += buffer
    return total.tolist()


def test_lanes_that_wait_and_share_nothing_are_accepted():
    assert train_on_lanes() == [14] * 3


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("first wait", "copy_ on stream 1 reads .* on the default stream, which writes"),
        ("last wait", "add_ on the default stream reads .* on stream 1, which writes"),
        ("buffer", "copy_ on stream 2 writes a tensor of 12 bytes"),
        ("pool", "a replay on stream 2 writes the pool"),
        ("capture stream", "a replay on stream 2 writes the workspace of stream 1"),
    ],
)
def test_a_removed_wait_or_anything_shared_is_a_race(mistake, message):
    with pytest.raises(RaceError, match=message):
        train_on_lanes(mistake)


@pytest.mark.parametrize("read", [torch.Tensor.cpu, lambda x: x.tolist(), float, torch.sum])
def test_reading_a_graphs_output_needs_a_wait(read):
    x, outputs, (stream,) = torch.ones(1, device="gpu"), [], create_streams(1)
    graph = capture(stream, lambda: outputs.append(2 * x))
    run_on(stream, graph.replay)
    read(x)
    with pytest.raises(RaceError, match="a replay on stream 1, which writes"):
        read(outputs[0])


def test_batch_normalization_writes_its_statistics():
    layer, x = torch.nn.BatchNorm1d(2).to("gpu"), torch.eye(2, device="gpu")
    run_on(*create_streams(1), layer, x)
    with pytest.raises(RaceError, match="native_batch_norm"):
        layer.running_mean.sum()


def test_a_product_uses_the_workspace_of_the_graphs_that_its_stream_captured():
    x, (stream,) = torch.eye(2, device="gpu"), create_streams(1)
    graph = capture(stream, lambda: x @ x)
    graph.replay()
    with pytest.raises(RaceError, match="workspace"):
        run_on(stream, torch.mm, x, x)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("destroy", [list.clear, lambda graphs: graphs[0].reset()])
def test_destroying_a_graph_breaks_the_others_of_its_stream(destroy, is_shared):
    x, streams = torch.ones(1, device="gpu"), create_streams(2)
    kept, others = capture(streams[1], x.neg_), [capture(streams[is_shared], x.neg_)]
    destroy(others)
    with expect_race(is_shared, "destroying a graph"):
        kept.replay()
    capture(streams[1], x.neg_).replay()


@pytest.mark.parametrize("remedy", [None, "record_stream", "reference", "wait"])
def test_a_tensor_must_outlive_its_use_on_another_stream(remedy):
    tensors, (stream,) = [torch.ones(2, device="gpu")], create_streams(1)
    run_on(stream, tensors[0].sum)
    if remedy == "record_stream":
        tensors[0].record_stream(stream)
    if remedy != "reference":
        tensors.clear()
    if remedy == "wait":
        torch.gpu.current_stream().wait_stream(stream)
    with expect_race(remedy is None, "freed while stream 1 still uses it"):
        torch.zeros(2, device="gpu")


def test_new_memory_may_still_be_in_use_on_its_stream():
    (stream,) = create_streams(1)
    torch.ones(2, device="gpu")
    reused = torch.empty(2, device="gpu")
    with pytest.raises(RaceError, match="its allocation"):
        run_on(stream, reused.zero_)


def test_the_33rd_stream_is_the_first():
    *streams, last = create_streams(33)
    assert len({*streams, torch.gpu.current_stream()}) == 33 and last is streams[0]


def test_a_copy_between_devices_orders_their_streams():
    x = torch.ones(2, device="gpu:0")
    copy = x.to("gpu:1")
    x.zero_()
    assert copy.tolist() == [1, 1]


def compute_closure(nodes, parents):
    """Return the nodes with all their ancestors."""
    return {*nodes}.union(*(compute_closure(parents[node], parents) for node in nodes))


def draw_view(draw, matrix):
    rows, columns = (slice(draw.randrange(4), None, draw.randint(1, 4)) for _ in range(2))
    return matrix[rows, columns]


def run_random_program(seed):
    """Compare each step with a graph of all dependencies; return whether the program raced."""
    draw, entries = random.Random(seed), torch.arange(16).view(4, 4)
    torch.gpu.synchronize()
    matrix, streams = entries.to("gpu"), create_streams(3)
    # A node is the index of a kernel. Streams and events have the nodes that they come after.
    kernels, parents, heads, events = [], [], {stream: set() for stream in streams}, []
    for _ in range(25):
        stream = draw.choice(streams)
        action = draw.choice(["kernel", "record", "record", "wait", "wait", "wait", "host"])
        if action == "kernel":
            view, is_write = draw_view(draw, matrix), draw.random() < 0.5
            used = {
                *entries.as_strided(view.shape, view.stride(), view.storage_offset())
                .flatten()
                .tolist()
            }
            before = compute_closure(heads[stream], parents)
            is_race = any(
                node not in before and (is_write or wrote) and used & touched
                for node, (touched, wrote) in enumerate(kernels)
            )
            with expect_race(is_race):
                run_on(stream, view.neg_ if is_write else view.sum)
            if is_race:
                return True
            parents.append(heads[stream])
            heads[stream] = {len(kernels)}
            kernels.append((used, is_write))
        elif action == "record" or not events:
            events.append((stream.record_event(), heads[stream]))
        else:
            event, nodes = draw.choice(events)
            event.synchronize() if action == "host" else stream.wait_event(event)
            for waiting in streams if action == "host" else [stream]:
                heads[waiting] = heads[waiting] | nodes
    return False


def test_random_programs_race_exactly_where_no_chain_of_waits_orders_them():
    assert 50 < sum(map(run_random_program, range(400))) < 350


def time_streams(count):
    """Return the milliseconds of 40 kernels, dealt to streams."""
    main, streams = torch.gpu.current_stream(), create_streams(count)
    start = main.record_event(torch.gpu.Event(enable_timing=True))
    for stream in streams * (40 // count):
        run_on(stream, lambda: torch.ones(9, device="gpu"))
    for stream in streams:
        main.wait_stream(stream)
    end = main.record_event(torch.gpu.Event(enable_timing=True))
    with pytest.raises(RuntimeError, match="completed"):
        start.elapsed_time(end)
    assert end.query()
    return start.elapsed_time(end)


def test_streams_overlap_unless_the_device_is_crowded():
    alone = time_streams(1)
    assert time_streams(4) == pytest.approx(alone / 4) and alone > 0
    fake_cuda.gpu.crowded = True
    assert time_streams(1) == pytest.approx(alone) and time_streams(4) > 1.5 * alone
