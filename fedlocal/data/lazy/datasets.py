"""Stream users' map-style `Dataset`s of pairs (x, y)."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, TensorDataset, default_collate

from fedlocal.data.arrays import as_inputs, as_targets
from fedlocal.data.examples import pair, read_example
from fedlocal.data.hf_columns import is_hugging_face
from fedlocal.data.lazy.examples import LazySet, open_set
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.listings import digest_files, find_file, join_labels
from fedlocal.data.lazy.stream import ExampleStream, Pairs, stack_pairs
from fedlocal.utils.reading import FileRefused


def can_stream(given: Any) -> bool:
    """Return whether a set is a `Dataset` that may compute its examples when they are read."""
    is_dataset = isinstance(given, Dataset) and not isinstance(given, TensorDataset)
    return is_dataset or is_hugging_face(given)


def stream_sets(sets: Mapping[str, Any], workers: int) -> tuple[StreamedInputs, Tensor, list[int]]:
    """Return the inputs and the targets of sets, one after another, and the size of each set.

    Args:
        sets: Each set by its name in messages; see `fedlocal.data.examples.examples`.
        workers: Number of processes that read the examples.

    Raises:
        ValueError: A set cannot be read by index, or an example that is read is invalid.
    """
    opened = [_Items(name, given) for name, given in sets.items()]
    name = opened[0].name if len(opened) == 1 else f"{opened[0].name} to {opened[-1].name}"
    source = LazySet(name, ConcatDataset(opened), _collate)
    files = (one.find_file(row) for one in opened if one.find_file(0) for row in range(len(one)))
    labels = join_labels([*sets.values()], {})
    stream = ExampleStream(source, workers, labels, digest_files(filter(None, files)))
    return StreamedInputs.of(stream), stream.targets, [*map(len, opened)]


class _Item(NamedTuple):
    """An item of a user's set, with its origin and its name in messages."""

    value: Any
    owner: str
    row: int
    name: str


class _Items(Dataset[_Item]):
    """A user's set, whose items know their origin."""

    def __init__(self, name: str, given: Any) -> None:
        self.name, self._is_table = name, is_hugging_face(given)
        self._set = open_set(given if can_stream(given) else pair(given, name), name)

    def __len__(self) -> int:
        return len(self._set.items)

    def __getitem__(self, index: int) -> _Item:
        name = self.find_file(index) or f"example {index} of {self.name}"
        try:
            return _Item(self._read(index, name), self.name, index, name)
        except OSError as error:
            raise FileRefused(f"cannot read {name}: {error}") from error
        except Exception as error:
            error.add_note(f"while reading {name}")
            raise

    def find_file(self, index: int) -> str | None:
        return find_file(self._set.items, index)

    def _read(self, index: int, name: str) -> Any:
        if not self._is_table:
            return self._set.read_item(index)
        x, y = pair(self._set.items.select([index]), name)
        return x[0], y[0]


def _collate(items: Sequence[_Item]) -> Pairs:
    """Stack items that pass the checks of loaded examples; the error names the first other one."""
    try:
        examples = [read_example(*item[:3]) for item in items]
        if len({(x.shape, x.dtype, y.shape, y.dtype) for x, y in examples}) == 1:
            with suppress(ValueError):
                # In a worker, this stacks directly into shared memory.
                inputs, targets = default_collate(examples)
                return _convert(inputs, targets, items[0].name)
        each = zip(examples, items, strict=True)
        return stack_pairs([_convert(x[None], y[None], item.name) for (x, y), item in each])
    except ValueError as error:
        raise FileRefused(str(error)) from None


def _convert(x: Tensor, y: Tensor, name: str) -> Pairs:
    return Pairs(as_inputs(x, f"{name}: x").cpu(), as_targets(y, f"{name}: y").cpu(), name)
