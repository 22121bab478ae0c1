"""The validated `Dataset` that every loader returns, and the `Ties` that constrain its splits."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import as_tensor, check_finite, format_dtype
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.data.metadata import Term, Vocabulary
from fedlocal.data.pixels import Pixels
from fedlocal.utils.arrays import FloatArray, IntArray, Rows
from fedlocal.utils.spelling import accept_american_field_names

if TYPE_CHECKING:
    from fedlocal.data.tables.overview import Overview
    from fedlocal.data.tables.preparation import Preparation


# Required and optional fields of a custom dataset object.
_REQUIRED_FIELDS = ("x_train", "y_train", "x_test", "y_test", "num_classes")
_OPTIONAL_FIELDS = (
    "client_ids", "optimum", "here", "num_tokens", "pixels", "x_val", "y_val", "test_client_ids",
)  # fmt: skip
# Target of a position that has nothing to predict, as in torch.
NO_TOKEN = -100


def are_token_targets(x: Tensor, y: Tensor) -> bool:
    """Return whether `x` holds token ids [n, length] and `y` one class index for each token."""
    are_indices = not (x.is_floating_point() or y.is_floating_point() or x.dtype == torch.uint8)
    return are_indices and y.dim() == 2 and x.shape == y.shape


def are_segmentation_masks(x: Tensor, y: Tensor) -> bool:
    """Return whether targets [n, H, W] have a class for each pixel of images [n, ..., H, W]."""
    return not y.is_floating_point() and y.dim() == 3 <= x.dim() and x.shape[-2:] == y.shape[1:]


class ClientTests(NamedTuple):
    """Test examples that belong to natural clients.

    Attributes:
        x: Inputs, [m, ...].
        y: Targets, [m, ...].
        ids: The client of each example, as in `Dataset.client_ids`, int64 [m].
    """

    x: Tensor
    y: Tensor
    ids: NDArray[np.int64]


@accept_american_field_names
@dataclass(frozen=True, eq=False, repr=False)
class Dataset:
    """A training set, with optional test and validation sets.

    Arrays may be given as tensors or as numpy arrays. float16 becomes float32, and labels and
    tokens of any integer type become int64.

    Attributes:
        name: Name of the dataset in messages; the loader's name.
        x_train: Inputs, float [n, ...]; images are [n, C, H, W]. Token indices (of characters,
            of words) are int64 [n, length].
        y_train: Class indices, int64 [n], or one for each token, [n, length], or pixel,
            [n, H, W], with -100 at positions without a target; or regression targets, float [n, d].
        x_test: Test inputs, [m, ...], or None. An empty set becomes None.
        y_test: Test targets, as `y_train`, or None.
        num_classes: Number of classes; None for regression.
        client_ids: Natural client (real owner, such as a hospital) of each training example, int64
            [n], or None. A tensor or any integer sequence becomes a numpy array.
        optimum: Model parameters that minimize the training loss, flat [P], if known; else None.
        here: Ids of the clients whose training examples are in this process, as in `client_ids`.
            The examples of other clients are placeholders. None if all examples are in this
            process.
        num_tokens: Vocabulary size if the inputs are token indices 0..num_tokens-1; otherwise None.
        pixels: Normalization of the inputs if they are uint8 images; otherwise None.
        x_val: Validation inputs, [v, ...], or None.
        y_val: Validation targets, as `y_train`, or None.
        test_client_ids: Natural client of each test example, int64 [m], or None.
        client_names: Name of each natural client, by its id, for `clients.csv`; or None.
        preparation: Preprocessing that turned table rows into inputs, which is saved in the run
            folder; or None.
        unprepared: The same examples before preprocessing, for a run that trains on a subset;
            or None.
        learnt: Exact statistics of the training examples that preprocessing used, as short phrases
            such as "means and deviations of numbers". Differential privacy gives no bound for these
            statistics.
        set_aside: Which of the sets "test" and "validation" were split off from the clients'
            examples. A set that is not listed holds other people's examples.
        ties: Groups and times of the training examples, which splits respect; or None.
        overview: Descriptive statistics of the columns of a deployment site's table; or None.
        terms: Source column and encoding of each feature of a table that has no `preparation`.
        vocabulary: The characters, words or class names that the indices stand for; or None. An
            empty vocabulary becomes None.
        scaling: The mean and std by which floating-point images were normalized, on the scale of 0
            to 1; None if they are unknown.
        categories: A label of each training example that is not its target, such as a topic, by
            which partitions split, int64 [n]; or None.
        origin: How the examples are read, such as lazily or with random transforms.
        has_optional_ids: Whether the client ids are present only because the run's settings ask for
            them, such as `partition=natural`. Folds and size limits ignore such ids, so that they
            select the same examples under every partition.
        test_groups: Group of each test example of a table, int64 [m]; None without groups.
        client_tests: The clients' own test examples, if they are not those of `x_test`; or None.

    Raises:
        ValueError: NaN or inf, lengths or shapes that do not fit, a label or token out of range,
            an empty train set.
    """

    name: str
    x_train: Tensor
    y_train: Tensor
    x_test: Tensor | None
    y_test: Tensor | None
    num_classes: int | None
    client_ids: NDArray[np.int64] | None = None
    optimum: Tensor | None = None
    here: Sequence[int] | None = None
    num_tokens: int | None = None
    pixels: Pixels | None = None
    x_val: Tensor | None = None
    y_val: Tensor | None = None
    test_client_ids: NDArray[np.int64] | None = None
    client_names: Sequence[str] | None = None
    preparation: Preparation | None = None
    unprepared: Dataset | None = None
    learnt: tuple[str, ...] = ()
    set_aside: tuple[str, ...] = ()
    ties: Ties | None = None
    overview: Overview | None = None
    terms: Sequence[Term] = ()
    vocabulary: Vocabulary | None = None
    scaling: Pixels | None = None
    categories: NDArray[np.int64] | None = None
    origin: DataOrigin = dataclasses.field(default_factory=DataOrigin)
    has_optional_ids: bool = False
    test_groups: NDArray[np.int64] | None = None
    client_tests: ClientTests | None = None

    def __post_init__(self) -> None:
        for part in ("test", "val"):
            if (getattr(self, f"x_{part}") is None) != (getattr(self, f"y_{part}") is None):
                raise ValueError(
                    f"dataset {self.name}: give both of x_{part} and y_{part}, or neither"
                )
        for part in (*_REQUIRED_FIELDS[:4], "x_val", "y_val"):
            if getattr(self, part) is not None:
                object.__setattr__(self, part, self._convert_field(part))
        if self.x_test is not None and len(self.x_test) == 0:
            for part in ("x_test", "y_test", "test_client_ids"):
                object.__setattr__(self, part, None)
        for name in ("client_ids", "test_client_ids"):
            ids = getattr(self, name)
            if ids is None:
                continue
            array = ids.cpu().numpy() if isinstance(ids, Tensor) else np.asarray(ids)
            if array.ndim != 1 or array.dtype.kind not in "iu":
                raise ValueError(
                    f"dataset {self.name}: {name} must be integers [n], got {array.dtype}"
                    f" {list(array.shape)}"
                )
            object.__setattr__(self, name, array.astype(np.int64, copy=False))
        if self.vocabulary == Vocabulary():
            object.__setattr__(self, "vocabulary", None)
        self.validate()

    def get_client_tests(self) -> ClientTests | None:
        """Return the test examples whose natural clients are known, if there are any."""
        if self.x_test is None or self.y_test is None or self.test_client_ids is None:
            return self.client_tests
        return ClientTests(self.x_test, self.y_test, self.test_client_ids)

    def _convert_field(self, field_name: str) -> Tensor:
        """Convert a field to a tensor; labels and tokens become int64."""
        values = as_tensor(getattr(self, field_name), f"dataset {self.name}: {field_name}")
        num_indices = self.num_tokens if field_name.startswith("x") else self.num_classes
        is_image_or_mask = self.pixels is not None and values.dim() > 1
        if values.is_floating_point() or num_indices is None or is_image_or_mask:
            return values
        return values.long()

    def validate(self) -> None:
        """Reject data that would fail later or silently give misleading results.

        Raises:
            ValueError: One line that names the dataset, the array and the first bad row.
        """
        if len(self.x_train) == 0:
            raise ValueError(f"dataset {self.name}: the train set is empty")
        if self.num_classes is not None and self.num_classes < 2:
            raise ValueError(f"dataset {self.name}: {self.num_classes} class; at least 2 needed")
        self._check_split("train", self.x_train, self.y_train)
        for part, x, y in (("test", self.x_test, self.y_test), ("val", self.x_val, self.y_val)):
            if x is None or y is None:
                continue
            self._check_split(part, x, y)
            if x.shape[1:] != self.x_train.shape[1:]:
                raise ValueError(
                    f"dataset {self.name}: an example is {list(self.x_train.shape[1:])} in x_train "
                    f"but {list(x.shape[1:])} in x_{part}"
                )
        num_test = 0 if self.x_test is None else len(self.x_test)
        for name, ids, count, kind in (
            ("client_ids", self.client_ids, len(self.x_train), "training"),
            ("test_client_ids", self.test_client_ids, num_test, "test"),
        ):
            if ids is not None and len(ids) != count:
                raise ValueError(
                    f"dataset {self.name}: {len(ids)} {name} for {count} {kind} examples; one per"
                    " example needed"
                )
        ids = self.client_ids
        names = self.client_names
        if names is not None and (ids is None or not 0 <= ids.min() <= ids.max() < len(names)):
            raise ValueError(
                f"dataset {self.name}: client_names has {len(names)} names, and client_ids must be"
                " indices into client_names"
            )
        if self.here is not None and self.client_ids is None:
            raise ValueError(
                f"dataset {self.name}: here={list(self.here)} lists clients, but there are no"
                " client_ids; give one per example"
            )

    def _check_split(self, part: str, x: Tensor, y: Tensor) -> None:
        """Validate the inputs and targets of one split."""
        if len(x) != len(y):
            raise ValueError(
                f"dataset {self.name}: x_{part} has {len(x)} examples but y_{part} has {len(y)}"
            )
        if x.dim() < 2:
            raise ValueError(f"dataset {self.name}: x_{part} must be [n, ...], got {list(x.shape)}")
        self._check_inputs(part, x)
        if self.num_classes is None:
            if not y.is_floating_point() or y.dim() < 2:
                raise ValueError(
                    f"dataset {self.name}: regression needs y_{part} as float [n, d], got"
                    f" {y.dtype} {list(y.shape)}; for classification set num_classes"
                )
            check_finite(y, f"dataset {self.name}: y_{part}")
        elif self.has_token_targets:
            if not are_token_targets(x, y):
                raise ValueError(
                    f"dataset {self.name}: y_{part} must be int64 {list(x.shape)}, a target for"
                    f" each token as in y_train, got {y.dtype} {list(y.shape)}"
                )
            self._check_target_range(part, y, self.num_classes, "token")
        elif are_segmentation_masks(self.x_train, self.y_train):
            if not are_segmentation_masks(x, y):
                raise ValueError(
                    f"dataset {self.name}: y_{part} must be int64 {[len(x), *x.shape[-2:]]}, a"
                    f" class for each pixel as in y_train, got {y.dtype} {list(y.shape)}"
                )
            self._check_target_range(part, y, self.num_classes, "class")
        else:
            self._check_labels(part, y, self.num_classes)

    def _check_inputs(self, part: str, x: Tensor) -> None:
        if self.pixels is not None:
            self.pixels.check(x)
            return
        if (self.num_tokens is None) != x.is_floating_point():
            if self.num_tokens is not None:
                hint = f", and num_tokens={self.num_tokens} is for token indices, which are int64"
            elif x.dtype == torch.uint8:
                hint = "; for images give x / 255, or Dataset(..., pixels=Pixels(mean, std))"
            else:
                hint = (
                    "; numeric inputs must be floating-point: x.astype(numpy.float32), and token"
                    " indices need fedlocal.data.Dataset(..., num_tokens=) with the number of"
                    " distinct tokens"
                )
            raise ValueError(f"dataset {self.name}: x_{part} is {format_dtype(x.dtype)}{hint}")
        check_finite(x, f"dataset {self.name}: x_{part}")
        if self.num_tokens is None:
            return
        # Unlike min and max, amin and amax do not copy overlapping windows.
        low = int(x.amin())
        high = int(x.amax())
        if not 0 <= low <= high < self.num_tokens:
            raise ValueError(
                f"dataset {self.name}: x_{part} has tokens {low}..{high}, outside "
                f"0..{self.num_tokens - 1}"
            )

    def _check_target_range(self, part: str, y: Tensor, num_classes: int, kind: str) -> None:
        """Raise ValueError unless each token's or pixel's target is a class or `NO_TOKEN`."""
        low = int(y.amin())
        high = int(y.amax())
        if low == NO_TOKEN:
            low = int(y.masked_fill(y == NO_TOKEN, 0).amin())
        if low < 0 or high >= num_classes:
            raise ValueError(
                f"dataset {self.name}: y_{part} has the {kind} {low if low < 0 else high}, outside"
                f" 0..{num_classes - 1}; {NO_TOKEN} marks a position without a target"
            )

    def _check_labels(self, part: str, y: Tensor, num_classes: int) -> None:
        if y.dtype != torch.int64 or y.dim() != 1:
            raise ValueError(
                f"dataset {self.name}: y_{part} must be int64 labels [n], got {y.dtype} "
                f"{list(y.shape)}"
            )
        below = (y < 0).nonzero()
        if len(below):
            row = int(below[0])
            raise ValueError(
                f"dataset {self.name}: y_{part} has {len(below)} labels below 0, the first is"
                f" {int(y[row])} in row {row}; classes count from 0: renumber the labels, or leave"
                " these examples out"
            )
        outside = (y >= num_classes).nonzero()
        if len(outside):
            row = int(outside[0])
            from_one = int(y.min()) > 0 and int(y.max()) == num_classes
            hint = "; they seem to count from 1: subtract 1 everywhere" if from_one else ""
            raise ValueError(
                f"dataset {self.name}: y_{part} has {len(outside)} labels outside "
                f"0..{num_classes - 1}, the first is {int(y[row])} in row {row}{hint}"
            )

    @property
    def has_token_targets(self) -> bool:
        """Return whether every token of an example has a target."""
        return are_token_targets(self.x_train, self.y_train)

    @property
    def has_labels(self) -> bool:
        """Return whether each example has one class, by which examples can be split."""
        return self.num_classes is not None and self.y_train.dim() == 1

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Shape of one example."""
        return tuple(self.x_train.shape[1:])

    @property
    def num_outputs(self) -> int:
        """Number of classes, or width of a regression target."""
        return self.y_train.shape[1] if self.num_classes is None else self.num_classes

    def to(
        self, device: torch.device | str | None = None, dtype: torch.dtype | None = None
    ) -> Dataset:
        """Move every tensor to `device` and cast the floating ones to `dtype`."""

        def move(value: Tensor) -> Tensor:
            return value.to(device=device, dtype=dtype if value.is_floating_point() else None)

        values = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        tensors = {name: move(v) for name, v in values.items() if isinstance(v, Tensor)}
        return dataclasses.replace(self, **tensors)

    def __repr__(self) -> str:
        num_test = 0 if self.x_test is None else len(self.x_test)
        return (
            f"Dataset({self.name!r}, {len(self.x_train)} train, {num_test} test, "
            f"input {list(self.input_shape)}, {self.num_outputs} outputs)"
        )


def coerce_loader_result(loader_result: object, loader_name: str) -> Dataset:
    """Validate a loader's result, and convert an object with the same fields to a `Dataset`.

    Raises:
        ValueError: A field is missing, or `Dataset` rejects the data.
    """
    if isinstance(loader_result, Dataset):
        return loader_result
    missing = [field for field in _REQUIRED_FIELDS if not hasattr(loader_result, field)]
    if loader_result is None or isinstance(loader_result, dict):
        raise ValueError(
            f"dataset: {loader_name} returned {'nothing' if loader_result is None else 'a dict'};"
            " return (x_train, y_train), (x_train, y_train, x_test, y_test) or a"
            " fedlocal.data.Dataset"
        )
    if missing:
        raise ValueError(
            f"dataset: {loader_name} returned a {type(loader_result).__name__} without"
            f" {', '.join(missing)}; return fedlocal.data.Dataset(name,"
            f" {', '.join(_REQUIRED_FIELDS)})"
        )
    needed = {field: getattr(loader_result, field) for field in _REQUIRED_FIELDS}
    optional = {
        field: getattr(loader_result, field)
        for field in _OPTIONAL_FIELDS
        if hasattr(loader_result, field)
    }
    return Dataset(str(getattr(loader_result, "name", loader_name)), **needed, **optional)


def list_distinct_client_ids(
    client_ids: NDArray[np.int64], rows: NDArray[np.int64]
) -> NDArray[np.int64]:
    """Return the sorted distinct values of `client_ids[rows]`, read in blocks to save memory."""
    parts = np.array_split(rows, 1 + (len(rows) >> 18))
    return np.unique(np.concatenate([np.unique(client_ids[part]) for part in parts]))


class UnknownGroups(ValueError):
    """A split needs a setting that says which rows belong together."""


@dataclass(frozen=True, eq=False)
class Ties:
    """Constraints on a train/test split: which examples stay together, and their order in time.

    Attributes:
        groups: Group id of each example, [n], from 0 without gaps. The examples of one group, such
            as the visits of a patient, stay on the same side of every split.
        times: Time of each example, [n]. The groups whose first example is latest are held out. If
            this is None, the held-out groups are drawn at random.
        names: Name of each example's group, or "" for none, by which a deployment site recognizes a
            group after its table has been edited. None if unknown, as after `take`.
        doubt: Why the groups are unknown, so that no split is possible; else "".
    """

    groups: IntArray
    times: FloatArray | None = None
    names: Sequence[str] | None = None
    doubt: str = ""

    def check_known(self) -> None:
        """Raise UnknownGroups if the groups are unknown; every split calls this first."""
        if self.doubt:
            raise UnknownGroups(self.doubt)

    @property
    def count(self) -> int:
        """Number G of groups."""
        return int(self.groups.max(initial=-1)) + 1

    def take(self, rows: Rows) -> Ties:
        """Return the groups and times of these examples."""
        groups = np.unique(self.groups[rows], return_inverse=True)[1]
        return Ties(groups, None if self.times is None else self.times[rows], None, self.doubt)

    def rarest(self, labels: IntArray) -> IntArray:
        """Return a label for each group, [G]: the globally rarest label among its examples.

        >>> Ties(np.array([0, 0, 1, 1])).rarest(np.array([5, 7, 5, 5])).tolist()
        [7, 5]
        """
        _, codes, sizes = np.unique(labels, return_inverse=True, return_counts=True)
        order = np.lexsort((codes, sizes[codes], self.groups))
        return labels[order[np.unique(self.groups[order], return_index=True)[1]]]

    def begins(self) -> FloatArray:
        """Return the first time of each group, [G]."""
        assert self.times is not None
        first = np.full(self.count, np.inf)
        np.minimum.at(first, self.groups, self.times)
        return first

    def cut(self, fraction: float) -> float:
        """Return the time at which the latest `fraction` of groups begins.

        Groups that begin at the same time fall on the same side of this cutoff.

        >>> Ties(np.arange(5), np.array([1.0, 2, 3, 3, 4])).cut(0.4)
        3.0
        """
        begins = np.sort(self.begins())
        if fraction == 0:
            return np.inf
        # At least one group must begin before the cut.
        later = begins[begins > begins[0]][-ceil(fraction * len(begins)) :]
        return float(later[0]) if len(later) else np.inf

    def examples(self, *chosen: Rows) -> list[IntArray]:
        """Return, for each given array of group ids, the sorted indices of the groups' examples.

        >>> [rows.tolist() for rows in Ties(np.array([1, 0, 1])).examples(np.array([1]))]
        [[0, 2]]
        """
        order = np.argsort(self.groups, kind="stable")
        sizes = np.bincount(self.groups)
        ends = np.cumsum(sizes)
        rows_per_set = []
        for group_ids in chosen:
            shifts = np.repeat(ends[group_ids] - np.cumsum(sizes[group_ids]), sizes[group_ids])
            rows_per_set.append(np.sort(order[shifts + np.arange(len(shifts))]))
        return rows_per_set
