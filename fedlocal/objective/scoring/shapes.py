"""Find the ways in which the shape of an output fits that of its targets."""

from math import prod

Shape = tuple[int, ...]


def has_one_output_per_target(output_shape: Shape, target_shape: Shape) -> bool:
    """Return whether two shapes give exactly one output value for each target value.

    The shapes may differ by axes of size 1, and either may be flattened to [batch, values].

    >>> has_one_output_per_target((8, 1, 4, 5), (8, 4, 5))
    True
    >>> has_one_output_per_target((8, 5, 4), (8, 4, 5))
    False
    """
    if output_shape[:1] != target_shape[:1] or prod(output_shape) != prod(target_shape):
        return False
    return 2 in (len(output_shape), len(target_shape)) or _squeeze_example_shape(
        output_shape
    ) == _squeeze_example_shape(target_shape)


def find_candidate_class_axes(output_shape: Shape, target_shape: Shape) -> list[int]:
    """Return the axes of the output that may hold the classes, for labels or one-hot targets.

    >>> find_candidate_class_axes((8, 5, 90), (8, 5)), find_candidate_class_axes((8, 3, 3), (8, 3))
    ([2], [1, 2])
    """
    if len(output_shape) < 2 or output_shape[:1] != target_shape[:1]:
        return []
    axes = [axis for axis in sorted({1, len(output_shape) - 1}) if output_shape[axis] > 1]
    if output_shape == target_shape:
        return axes
    return [
        axis
        for axis in axes
        if _squeeze_example_shape(remove_axis(output_shape, axis))
        == _squeeze_example_shape(target_shape)
    ]


def remove_axis(shape: Shape, axis: int) -> Shape:
    """Return a shape without one of its axes."""
    return (*shape[:axis], *shape[axis + 1 :])


def _squeeze_example_shape(shape: Shape) -> Shape:
    """Return a shape without its batch axis and without axes of size 1."""
    return tuple(size for size in shape[1:] if size != 1)
