"""The setting `deterministic`: how cuDNN chooses its kernels."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch.backends import cudnn


@contextmanager
def use_cudnn_determinism(deterministic: bool | None) -> Iterator[None]:
    """Set cuDNN's process-wide `deterministic` and `benchmark` flags inside the context.

    A CUDA graph keeps the kernels of its capture, so a run has one mode from beginning to end.

    Args:
        deterministic: True allows only kernels that give the same bits at every call. False lets
            cuDNN time its kernels and take the fastest. None changes nothing.

    Raises:
        ValueError: `deterministic` is not True, False or None.
    """
    if deterministic is None:
        yield
        return
    if not isinstance(deterministic, bool):
        raise ValueError(f"deterministic must be true, false or null (None), got {deterministic!r}")
    before = cudnn.deterministic, cudnn.benchmark
    cudnn.deterministic = deterministic
    cudnn.benchmark = not deterministic
    try:
        yield
    finally:
        cudnn.deterministic, cudnn.benchmark = before
