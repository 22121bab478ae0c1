"""Windows that stay in their files act as the int64 tensors that they stand for."""

import copy
import io
import os
import pickle

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fedlocal import CrossEntropy
from fedlocal.data import target_check, tokens
from fedlocal.data.windows import lazy_windows, window_source
from fedlocal.data.windows import lazy_windows as window_table
from fedlocal.data.windows import window_source as scan_cache
from fedlocal.data.windows import window_source as token_stream
from fedlocal.data.windows.lazy_windows import fingerprint_windows, select_rows_keeping_lazy
from fedlocal.data.windows.window_source import TokenStream, WindowSource
from fedlocal.objective.checks.rowwise_check import is_mean_over_examples
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.runtime.tracing.layouts import insert_index_after_file_reads
from fedlocal.runtime.tracing.trace import trace_function
from tests.support import fake_cuda

CONTEXT = 4
# The extremes are in the first input, the last target, and the tokens after the last window.
FILES = {
    "a.bin": np.array([0, *range(10, 49), 60000, 65535], "<u2"),
    "b.npy": np.arange(100, 125, dtype=">i4"),
}
ROWS = torch.tensor([[3, 15], [-1, 10]])


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(scan_cache, "MIN_CACHED_TOKENS", 0)
    for module in (token_stream, window_source):
        monkeypatch.setattr(module, "BLOCK_TOKENS", 8)
    FILES["a.bin"].tofile("a.bin")
    np.save("b.npy", FILES["b.npy"])


@pytest.fixture
def read(monkeypatch):
    """The number of rows of each read."""
    counts, original = [], WindowSource.read

    def counted(source, rows, columns):
        counts.append(len(rows))
        return original(source, rows, columns)

    monkeypatch.setattr(WindowSource, "read", counted)
    return counts


@pytest.fixture
def scans(monkeypatch):
    """The number of tokens of each scan."""
    counts, original = [], TokenStream._scan_tokens

    def counted(stream):
        counts.append(len(stream.tokens))
        return original(stream)

    monkeypatch.setattr(TokenStream, "_scan_tokens", counted)
    return counts


def lazy(path=".", **options):
    data = tokens(path, **{"context": CONTEXT, "test_fraction": 0} | options)
    return data.x_train, data.y_train


def in_memory():
    rows = torch.tensor(
        [
            stream[first : first + CONTEXT + 1].tolist()
            for stream in FILES.values()
            for first in range(0, len(stream) - CONTEXT, CONTEXT)
        ]
    )
    return rows[:, :-1], rows[:, 1:]


def saved_and_loaded(x):
    torch.save(x, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


def in_inference_mode(x):
    with torch.inference_mode():
        return x[2:5].reshape(-1).to(torch.float32), x[ROWS], x.t()[1].contiguous()


# Each with the number of rows that it reads; the table has 16.
OPERATIONS = {
    "rows": (lambda x: x[ROWS], 4),
    "rows under vmap": (lambda x: torch.vmap(lambda rows: x[rows], in_dims=1)(ROWS), 4),
    "rows by numpy": (lambda x: x[np.array([9, 10])], 2),
    "rows by a list": (lambda x: x[[1, 2, 12]], 3),
    "no rows": (lambda x: (x[ROWS[0, :0]], x[:0].clone()), 0),
    "a row by a tensor": (lambda x: x[torch.tensor(11)], 1),
    "rows and columns": (lambda x: x[ROWS, 1:3], 4),
    "index_select": (lambda x: x.index_select(0, ROWS[0]), 2),
    "slice": (lambda x: x[8:12] + 1, 4),
    "steps": (lambda x: x[1:6:2, ::3].tolist(), 5),
    "one token": (lambda x: (int(x[12, 2]), f"{x[3][1]:>5}"), 2),
    "split": (lambda x: x.split(5)[2].double(), 5),
    "iteration": (lambda x: [row.sum() for row in x[:3]], 3),
    "embedding": (lambda x: torch.embedding(torch.arange(200.0)[:, None], x[10:12]), 2),
    "part as numpy": (lambda x: np.asarray(x[3:5]), 2),
    "extremes": (lambda x: (x.amin(), x.amax(), x.min(), torch.max(x)), 0),
    "layout": (lambda x: (x.shape, x.dtype, x.stride(), x.is_contiguous(), x.nbytes, len(x)), 0),
    "no conversion": (lambda x: x.detach().long().cpu().to("cpu")[ROWS], 4),
    "inference mode": (in_inference_mode, 23),
    "extremes of rows": (lambda x: x.amax(1), 16),
    "extreme of a column": (lambda x: x[:, 1:2].amax(), 16),
    "mask": (lambda x: x[x > 20], 16),
    "unique": (lambda x: x.unique(), 16),
    "cat": (lambda x: torch.cat([x, x]), 16),
    "float": (lambda x: x.float().mean(), 16),
    "transposed in place": (lambda x: x[:2].t_().clone(), 2),
    "numpy": (lambda x: x.numpy(), 16),
    "dlpack": (torch.from_dlpack, 16),
    "repr": (repr, 16),
    "deepcopy": (copy.deepcopy, 16),
    "pickle": (lambda x: pickle.loads(pickle.dumps(x)), 16),
    "torch.save": (saved_and_loaded, 16),
}


def described(value):
    if isinstance(value, torch.Tensor | np.ndarray):
        return type(value), value.dtype, value.shape, value.tolist()
    return [*map(described, value)] if type(value) in (list, tuple) else value


@pytest.mark.extended
@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_gives_what_it_gives_in_memory_and_reads_what_it_needs(name, read):
    operation, rows = OPERATIONS[name]
    for which, expected in enumerate(in_memory()):
        values = lazy()[which]
        read.clear()
        assert described(operation(values)) == described(operation(expected))
        assert sum(read) == rows


def test_the_repr_of_many_windows_reads_none(read):
    x, _ = lazy(context=2)
    assert repr(x) == "LazyWindows(size=(32, 2), device='cpu')" and not sum(read)


def test_a_batch_is_contiguous_and_rows_outside_are_refused():
    _, y = lazy()
    assert y[ROWS].is_contiguous()
    for row in (16, -17):
        with pytest.raises(IndexError, match=f"index {row} is out of bounds .* size 16"):
            y[torch.tensor([0, row])]


WRITES = {
    "mask": lambda x: x.__setitem__(x > 20, 7),
    "method": lambda x: x.clamp_(max=30),
    "view of a view": lambda x: x[3][1:].zero_(),
    "out": lambda x: torch.add(x[:2], 1, out=x[4:6]),
    "numpy": lambda x: x.numpy().fill(5),
}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_reaches_all_views_the_digest_and_a_trace_but_not_the_file(name):
    (x, y), (expected_x, expected_y) = lazy(), in_memory()
    earlier, digest = x[3:6], digest_array_contents(x, y)
    graph, _ = trace_function(lambda rows: (y[rows],), (ROWS,))
    WRITES[name](x), WRITES[name](expected_x)
    assert y.tolist() == expected_y.tolist() and earlier.tolist() == expected_x[3:6].tolist()
    assert x.amax() == expected_x.amax() and graph(ROWS + 0)[0].equal(expected_y[ROWS])
    assert digest != digest_array_contents(x, y) == digest_array_contents(expected_x, expected_y)
    assert lazy()[0].tolist() == in_memory()[0].tolist()


def test_a_write_to_a_copy_that_numpy_got_is_refused():
    with pytest.raises(ValueError, match="read-only"):
        lazy()[0][:2].numpy()[0] = 0


def test_loading_keeps_the_fingerprint_and_other_windows_have_another():
    x, y = lazy()
    before = fingerprint_windows(x)
    x.sum()
    others = y, lazy()[0][1:], lazy(context=3)[0], lazy(max_tokens=30)[0]
    subsets = (select_rows_keeping_lazy(lazy()[0], np.array(rows)) for rows in ([1, 2], [1, 3]))
    assert fingerprint_windows(x) == before
    assert len({None, before, *map(fingerprint_windows, (*others, *subsets))}) == 8


def test_windows_are_compared_without_loading():
    x, y = lazy()
    assert torch.equal(x, lazy()[0]) and torch.equal(x, in_memory()[0])
    assert not torch.equal(x, y) and not torch.equal(x, x[1:])
    assert x._table.loaded is None


def test_a_subset_is_lazy_and_contiguous(read):
    rows, y = np.array([1, 4, 9, 12]), lazy()[1]
    read.clear()
    part, expected = (
        select_rows_keeping_lazy(select_rows_keeping_lazy(y, rows), np.array([0, 2, 3])),
        in_memory()[1][[1, 9, 12]],
    )
    assert not read
    assert (part.amin(), part.amax()) == (expected.amin(), expected.amax())
    assert part[torch.tensor([2, 0])].equal(expected[[2, 0]])
    assert part.view(-1).tolist() == expected.view(-1).tolist()


@pytest.mark.extended
@given(st.lists(st.integers(0, 999), min_size=1, max_size=40), st.data())
def test_extremes_of_any_range(values, data):
    start = data.draw(st.integers(0, len(values) - 1))
    part = values[start : data.draw(st.integers(start + 1, len(values)))]
    found = TokenStream(np.array(values)).find_token_range(start, start + len(part))
    assert found == (min(part), max(part))


def test_a_trace_reads_at_every_call_and_has_as_many_operations_as_in_memory():
    def traced(x):
        return trace_function(torch.vmap(lambda rows: (x[rows] + 1,)), (ROWS,))[0]

    x, expected = lazy()[0], in_memory()[0]
    # The size of a group of clients, and so the rounding, depends on the number of operations.
    assert len(traced(x).graph.nodes) == len(traced(expected).graph.nodes)
    to_compile = insert_index_after_file_reads(traced(x))
    assert to_compile.graph.find_nodes(op="call_function", target=torch.ops.aten.index.Tensor)
    for graph in (traced(x), to_compile):
        assert graph(ROWS - 2)[0].equal(expected[ROWS - 2] + 1)


def test_few_windows_are_copied_to_a_device_and_many_are_read_on_the_host(monkeypatch, read):
    (_, y), (_, expected) = lazy(), in_memory()
    with fake_cuda.present(float64=False):
        device = torch.device("gpu:0")
        few = y.to("gpu")
        assert type(few) is fake_cuda.GpuTensor and few.tolist() == expected.tolist()
        monkeypatch.setattr(lazy_windows, "MAX_DEVICE_COPY_BYTES", y.nbytes - 1)
        read.clear()
        many = y.to("gpu")
        batch = many[ROWS.to(device)]
        assert many.device == batch.device == many[:2].clone().device == device
        assert batch.tolist() == expected[ROWS].tolist() and sum(read) == 6
        # A GPU hands the operation its own tensors, where this device hands it those of the host.
        assert many._table._gather_eagerly(ROWS.to(device), range(1, 5)).equal(batch)


def test_too_many_windows_at_once_are_refused_with_a_number_that_fits(monkeypatch):
    monkeypatch.setattr(window_table, "_LARGE_READ_BYTES", 0)
    monkeypatch.setattr(window_table, "read_available_memory", lambda: 600)
    x, _ = lazy("a.bin")
    assert x[ROWS % 10].shape == (2, 2, CONTEXT)
    with pytest.raises(ValueError, match=r"10 windows are needed at once .*max_tokens=20$"):
        x.sum()
    assert lazy("a.bin", max_tokens=20)[0].sum() == in_memory()[0][:4].sum()


def test_a_large_read_is_reported_once(monkeypatch, caplog):
    monkeypatch.setattr(window_table, "_LARGE_READ_BYTES", 200)
    x, _ = lazy("a.bin")
    assert len(x[torch.arange(2)]) == 2 and "read into memory" not in caplog.text
    assert x[torch.arange(10)].equal(x[torch.arange(10)])
    assert caplog.text.count("10 windows are needed at once and are read into memory") == 1


def forget():
    """Leave what another process would find."""
    token_stream._OPEN_STREAMS.clear()


def test_a_file_is_scanned_once_whatever_its_windows(scans):
    for options in ({}, {"context": 3}, {"context": 2, "test_fraction": 0.2}):
        lazy("a.bin", **options)
        forget()
    assert scans == [42]


def test_a_file_is_scanned_again_when_its_size_or_time_of_change_differs(scans):
    assert lazy("a.bin")[1].amax() == 60000
    times = os.stat("a.bin")
    for count in (42, 50):
        np.full(count, count, "<u2").tofile("a.bin")
        os.utime("a.bin", ns=(times.st_atime_ns, times.st_mtime_ns))
        assert lazy("a.bin")[1].amax() == count
    assert scans == [42, 42, 50]


def test_the_digest_of_all_windows_is_that_in_memory_and_is_computed_once(read):
    expected = digest_array_contents(*in_memory(), ROWS)
    assert digest_array_contents(*lazy(), ROWS) == expected
    forget(), read.clear()
    assert digest_array_contents(*lazy(), ROWS) == expected and not sum(read)
    assert digest_array_contents(*lazy(), ROWS + 1) == digest_array_contents(*in_memory(), ROWS + 1)


@pytest.mark.parametrize("damage", [lambda text: text[:30], lambda t: t.replace("47", "99"), len])
def test_a_damaged_scan_is_made_again(damage, scans, tmp_path):
    np.arange(50, dtype="<u2").tofile("a.bin")
    lazy("a.bin"), forget()
    (entry,) = tmp_path.glob("cache/fedlocal/scans/*")
    entry.write_text(str(damage(entry.read_text())))
    assert lazy("a.bin")[1].amax() == 48 and scans == [50, 50]


def test_a_cache_that_cannot_be_written_is_left_out(tmp_path):
    (tmp_path / "cache").write_text("a file")
    assert lazy()[0].tolist() == in_memory()[0].tolist()


@pytest.mark.parametrize("count", [3, 42])
def test_a_file_that_is_overwritten_in_use_is_refused(count):
    x, _ = lazy("a.bin")
    np.ones(count, "<u2").tofile("a.bin")
    with pytest.raises(ValueError, match=r"a\.bin has changed while its tokens were in use"):
        x[torch.tensor([9])]


def test_a_file_that_is_replaced_or_deleted_in_use_keeps_its_tokens():
    x, _ = lazy()
    np.ones(42, "<u2").tofile("new")
    os.replace("new", "a.bin"), os.remove("b.npy")
    assert x[ROWS].equal(in_memory()[0][ROWS])


def test_datasets_of_one_file_share_its_map():
    first, second = lazy("a.bin")[0], lazy("a.bin", context=2)[0]
    assert first._table.source.spans[0].stream is second._table.source.spans[0].stream


@pytest.mark.parametrize("loss", [torch.nn.CrossEntropyLoss(), CrossEntropy(ignore_index=11)])
def test_checks_of_a_loss_do_not_load_the_targets(loss, monkeypatch):
    monkeypatch.setattr(target_check, "_TARGETS_PER_BLOCK", 8)
    y = lazy("b.npy")[1]
    target_check.check_torch_class_targets((2, 125, CONTEXT), y)
    CrossEntropy().fit(torch.zeros(2, CONTEXT, 125), y)
    assert is_mean_over_examples(loss, y) and not is_mean_over_examples(
        CrossEntropy(ignore_index=124), y
    )
    assert y._table.loaded is None
