"""SHA-256 digests of a parameter vector and of a run."""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from math import prod
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedlocal.data.clients import Clients
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.data.windows.lazy_windows import LazyWindows, fingerprint_of
from fedlocal.data.windows.scan_cache import cached
from fedlocal.objective.checks.default_loss import compute_squared_error
from fedlocal.objective.criteria import INITIAL_ATTRIBUTES
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import split_into_blocks, split_sparse
from fedlocal.objective.network.upcasting import UpcastingForward
from fedlocal.rounds.extensions.diagnostics import Diagnostics
from fedlocal.rounds.extensions.server_training import ServerTrains
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.source_code import identify_code, list_edited_files, strip_digest
from fedlocal.utils.version import __version__

# Number of values that are hashed at a time.
_BLOCK = 1 << 18
# Prefix of a data digest that covers the scans of token files instead of their windows.
_SCANNED = "scanned:"
# Names of the tensors in `list_run_parts`.
_INITIAL, _FROZEN = "the initial weights", "the frozen tensor "
_OWN = "the personal parameters", "the buffers"


def params_sha256(params: Tensor) -> str:
    """Return the digest of a parameter vector, in little-endian bytes of its own dtype."""
    if params.layout != torch.strided:
        return _sha256(params_sha256(part).encode() for part in split_sparse(params))
    blocks = (_as_numpy(block.cpu()) for block in split_into_blocks(params.detach()))
    return _sha256(one.astype(one.dtype.newbyteorder("<")).tobytes() for one in blocks)


def _as_numpy(values: Tensor) -> NDArray[Any]:
    # numpy has no bfloat16; its bits are those of an int16.
    return (values.view(torch.int16) if values.dtype == torch.bfloat16 else values).numpy()


class Identity(NamedTuple):
    """Digests of everything that determines the numbers of a run.

    run: Digest of model, method, loss, cohorts, clock and extensions, which may differ
        between versions for the same run.
    data: Digest of all examples; "" for none.
    threads: Number of threads, on which the rounding of some products depends.
    version: Version of fedlocal, since 0.6 with the digest of its code; checkpoints without a
        version are of 0.1.0.
    """

    run: str
    data: str
    threads: int
    version: str = "0.1.0"

    def has_same_split(self, other: "Identity") -> bool:
        """Return whether both runs stream their inputs, and have the same `digest_split`."""
        return " " in self.data and self.data.split()[1:] == other.data.split()[1:]

    def difference(self, other: "Identity") -> str:
        """Return what differs in another run, apart from the threads; "" if nothing does."""
        if self.run != other.run and _describe_runs_alike(self.version, other.version):
            return "an extension, the model, the loss, the method or its settings"
        return "the data" if self.data and self.data != other.data else ""


def _describe_runs_alike(before: str, now: str) -> bool:
    """Return whether unequal `Identity.run` digests of two versions mean unequal runs.

    A later commit may describe the same run differently. Uncommitted edits get no such allowance.
    """
    return before == now or (
        strip_digest(before) == strip_digest(now) and bool(list_edited_files())
    )


def has_same_settings(saved: Identity, sim: Simulation) -> bool:
    """Return whether a checkpoint of any version provably has the method and settings of a run."""
    return saved.run == settings_digest(sim, strip_digest(saved.version))


def identity_of(sim: Simulation, saved: Identity | None = None) -> Identity:
    """Return the identity of a run. It reads all examples, except token files and streamed inputs.

    Args:
        sim: The run.
        saved: The identity that it will be compared with. If that has a digest of all windows, as
            fedlocal 0.4 wrote it, the result has one too.
    """
    data = digest_data(sim, by_scans=saved is None or saved.data.startswith(_SCANNED))
    return Identity(settings_digest(sim), data, torch.get_num_threads(), identify_code())


def settings_digest(sim: Simulation, version: str = __version__) -> str:
    """Return `Identity.run`, which matches another `version` only if all reprs are unchanged."""
    # The default repr contains the address of the object, which differs between processes.
    plain = [describe_loss(e) if type(e).__repr__ is object.__repr__ else e for e in sim.extensions]
    around = (
        sim.participation,
        sim.clock,
        [each for each in plain if not isinstance(each, Diagnostics)],
    )
    return hashlib.sha256(f"{run_digest(sim, version)} {around!r}".encode()).hexdigest()


def shared_digest(sim: Simulation) -> str:
    """Return the digest of what server and nodes of a run build from the same configuration.

    It covers the training examples, unless they are on the nodes alone.
    """
    clients = sim.clients
    if clients.here is not None:
        return run_digest(sim)
    data = digest_with_partition([clients.x, clients.y], clients, by_scans=True)
    return hashlib.sha256(f"{run_digest(sim)} {data}".encode()).hexdigest()


def digest_data(sim: Simulation, by_scans: bool) -> str:
    """Return `Identity.data`; see `digest_with_partition` for `by_scans`."""
    clients = sim.clients
    server = sim.find(ServerTrains)
    sets = [sim.test, sim.validation, None if server is None else server.root]
    # Examples on other machines are placeholders; only their number is known here.
    arrays = [] if clients.here is not None else [clients.x, clients.y]
    arrays += [tensor for examples in sets if examples is not None for tensor in examples]
    if sim.client_test is not None and clients.here is None:
        x, y, rows = sim.client_test
        arrays += [x, y, *rows]
    sizes = [len(examples.y) for examples in sets if examples is not None]
    return digest_with_partition(arrays, clients, by_scans) + digest_split(clients, sizes)


def digest_split(clients: Clients, set_sizes: Sequence[int]) -> str:
    """Return a last word for the digest of streamed data, which a repaired file leaves unchanged.

    Args:
        clients: The clients; the result is "" unless their inputs are streamed.
        set_sizes: Number of examples in each other set.
    """
    if not isinstance(clients.x, StreamedInputs):
        return ""
    return f" {digest_with_partition([clients.y, np.array(set_sizes)], clients, by_scans=False)}"


def digest_with_partition(
    arrays: Sequence[Tensor | NDArray[Any]], clients: Clients, by_scans: bool
) -> str:
    """Return the digest of arrays and of the examples that each client holds.

    With `by_scans`, fingerprints stand for the clients' windows of token files, so that another
    partition needs no further pass over the files.
    """
    pool = [*map(fingerprint_of, arrays[:2])] if by_scans and clients.here is None else [None]
    if not all(pool):
        return _sha256(chain(*map(_bytes_of, arrays), _bytes_of_partition(clients)))
    described = f"{pool} {examples_digest(*arrays[2:])}".encode()
    return _SCANNED + _sha256(chain([described], _bytes_of_partition(clients)))


def examples_digest(*arrays: Tensor | NDArray[Any]) -> str:
    """Return the digest of values, shapes and dtypes of arrays, in their order."""

    def compute() -> str:
        return _sha256(chain(*map(_bytes_of, arrays)))

    lazy = sum(array.numel() for array in arrays if isinstance(array, LazyWindows))
    if not lazy:
        return compute()
    each = [fingerprint_of(array) or _sha256(_bytes_of(array)) for array in arrays]
    return cached(f"digest of {each}", lazy, compute)


def _sha256(parts: Iterable[bytes | memoryview]) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()


def _bytes_of(array: Tensor | NDArray[Any]) -> Iterator[bytes | memoryview]:
    """Yield the dtype and shape of an array, and then its values, some rows at a time.

    Windows of a text share their memory or stay in their file, and a copy would not fit.
    """
    if isinstance(array, StreamedInputs):
        yield array.fingerprint.encode()
        return

    def rows(start: int, stop: int) -> NDArray[Any]:
        part = array[start:stop]
        return _as_numpy(part.detach().cpu()) if isinstance(part, Tensor) else part

    yield f"{rows(0, 0).dtype}{tuple(array.shape)}".encode()
    step = max(1, _BLOCK // max(1, prod(array.shape[1:])))
    for first in range(0, len(array), step):
        yield np.ascontiguousarray(rows(first, first + step)).data


def _bytes_of_partition(clients: Clients) -> Iterator[bytes | memoryview]:
    """Yield the `_bytes_of` one array of all chunks, with the length of each chunk before it."""
    chunks = [chunk for own in clients.chunks for chunk in own]
    dtype = np.result_type(*{chunk.dtype for chunk in chunks})
    yield f"{dtype}{(len(chunks) + sum(map(len, chunks)),)}".encode()
    for chunk in chunks:
        yield dtype.type(len(chunk)).tobytes()
        yield np.ascontiguousarray(chunk, dtype).data


def run_digest(sim: Simulation, version: str = __version__) -> str:
    """Return the digest of everything a client's round depends on, except data and messages.

    Server and clients of a Flower run, and a checkpoint and the run that resumes it, must agree on
    it. It covers method, model, loss, batches, augmentation, precision and clipping, and the values
    of frozen tensors and of personal parts.
    """
    agreed = (version, *(_describe_part(*each) for each in list_run_parts(sim).items()))
    return hashlib.sha256(repr(agreed).encode()).hexdigest()


def list_run_parts(sim: Simulation) -> dict[str, Any]:
    """Return the settings and tensors of `run_digest` in its order, by their names in messages."""
    objective = sim.objective
    optional = {
        "privacy": objective.private,
        "accumulate": objective.accumulate > 1 and f"accumulate={objective.accumulate}",
        "model.frozen_dtype": bool(UpcastingForward.find_all(objective.model)) and "frozen_dtype",
        **describe_forward(objective.task),
    }
    return {
        "the method": sim.strategy,
        "the model's layers": objective.layout,
        "model.buffers": sim.buffers,
        "model.personal_steps": sim.personal_steps,
        "model.l2": objective.l2,
        "the loss": describe_shared_loss(objective.loss, sim.origin),
        _INITIAL: sim.start,
        "dtype": str(sim.start.dtype),
        "K": len(sim.clients),
        "batch_size": sim.batch_size,
        "seed": sim.seed,
        "the scaling of images": sim.clients.pixels,
        "augment": objective.augment,
        "precision": objective.precision,
        "clip_norm": objective.clip_norm,
        **{_FROZEN + name: tensor for name, tensor in objective.constants.items()},
        **{name: one for name, one in zip(_OWN, sim.own, strict=True) if isinstance(one, Tensor)},
        **{name: value for name, value in optional.items() if value},
    }


def describe_shared_loss(loss: Any, origin: DataOrigin) -> str:
    """Return `describe_loss`, or "" if only the sites have the examples that determine the loss."""
    return "" if origin.is_structured else describe_loss(loss)


def describe_forward(task: Task | None) -> dict[str, str]:
    """Return the setting `forward` if it is given, and otherwise no setting."""
    return {"forward": describe_loss(task.forward)} if task and task.forward else {}


def _describe_part(name: str, part: Any) -> Any:
    """Return a part of a run in the form that stored digests have."""
    if name == _INITIAL:
        return params_sha256(part)
    if name.startswith(_FROZEN):
        return f"{name.removeprefix(_FROZEN)} {describe_loss(part)}"
    return describe_loss(part) if name in _OWN else part


def describe_loss(value: Any) -> str:
    """Describe a loss or a setting by a string that is the same in every process.

    A function is its module and name with bound keywords; a module its class, settings and tensors;
    a plain value its repr; anything else its class.

    >>> from fedlocal.objective.losses import cross_entropy
    >>> describe_loss(partial(cross_entropy, margin=2))
    'fedlocal.objective.losses.cross_entropy(margin=2)'
    """
    if isinstance(value, partial):
        words = [describe_loss(each) for each in value.args]
        words += [f"{key}={describe_loss(each)}" for key, each in sorted(value.keywords.items())]
        return f"{describe_loss(value.func)}({', '.join(words)})"
    if isinstance(value, Tensor):
        return f"{value.dtype}{list(value.shape)} {params_sha256(value)}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(describe_loss, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {describe_loss(each)}" for key, each in value.items()) + "}"
    if value is None or isinstance(
        value, bool | int | float | str | range | torch.dtype | np.dtype
    ):
        return repr(value)
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return f"{value.dtype}{list(value.shape)} {_sha256([value.tobytes()])}"
    if isinstance(value, np.generic):
        return repr(value.item())
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(map(describe_loss, value)))}}}"
    return _describe_object(value)


def _describe_object(value: Any) -> str:
    if value is compute_squared_error:
        # Stored digests have this name.
        return "fedlocal.api.method_preparation.compute_squared_error"
    if hasattr(value, "__qualname__"):
        return f"{value.__module__}.{value.__qualname__}"
    kind = f"{type(value).__module__}.{type(value).__qualname__}"
    if not isinstance(value, nn.Module):
        return f"{kind} {describe_loss(vars(value))}" if hasattr(value, "__dict__") else kind
    attributes = vars(value).get(INITIAL_ATTRIBUTES, vars(value))
    plain = {key: each for key, each in attributes.items() if not key.startswith("_")}
    parts = {key: describe_loss(each) for key, each in value.named_children()}
    return f"{kind} {describe_loss(plain)} {describe_loss(value.state_dict())} {parts}"
