"""DP-SGD: gradients with example-level differential privacy, also at a site of a deployment.

Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar, Zhang. Deep Learning with Differential Privacy.
2016. https://arxiv.org/abs/1607.00133
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.objective.augment import NoAugment
from fedlocal.objective.gradients import Batch, LocalParts, StepGradient
from fedlocal.objective.randomness.random_ops import KeyedStream
from fedlocal.objective.steps.batch_reader import BatchReader, augment_batch
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import warn
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree, is_absent, leaves, map_rows

KEY_BYTES = 32


@dataclass(frozen=True)
class PrivateGradients:
    """DP-SGD: sum clipped per-example gradients, add noise, divide by the expected batch size.

    Attributes:
        clip: Clipping norm C of each per-example gradient.
        noise: Noise multiplier z; the noise of the sum has the standard deviation z C in each
            coordinate.
        has_float64: Whether the device has float64. It is not in the repr, which the server and
            the nodes compare, because their devices may differ.
    """

    clip: float
    noise: float
    has_float64: bool = field(default=True, repr=False)

    def compute_gradient(
        self,
        gradient_on: Callable[[Tensor, LocalParts, Tensor, Tensor, Batch], StepGradient],
        x: Tensor,
        local_parts: LocalParts,
        examples: tuple[Tensor, Tensor],
        batch: Batch,
        l2: float,
        is_random: bool,
    ) -> StepGradient:
        """Compute the DP-SGD gradient of a batch.

        Args:
            gradient_on: `Objective.gradient_on` of an objective without an l2 term.
            x: The shared parameters, [P].
            local_parts: The personal parameters and buffers.
            examples: Inputs and targets, each [B, ...].
            batch: The batch's key, and its actual and expected size.
            l2: Factor of the l2 term. That term reads no example, and is added after the noise.
            is_random: Whether the model or the loss draws random numbers.
        """
        stream = KeyedStream(batch.key, batch.drawn[2] if len(batch.drawn) > 2 else None)

        def compute_one(example: Tensor, target: Tensor, key: Tensor) -> tuple[Tensor, Tensor]:
            single = Batch(batch.indices, key=key if is_random else ())
            grad = gradient_on(x, local_parts, example[None], target[None], single)
            return _join_vectors((grad.shared, grad.personal)), grad.loss

        rows, losses = _map_examples(compute_one, *examples, stream.draw_bits((len(examples[0]),)))
        point = _join_vectors((x, local_parts.personal))
        joint = self.compute_noisy_mean(rows, batch.drawn, stream) + l2 * point
        # A loss that is not finite counts as zero, as its gradient does.
        is_counted = _build_sampled_mask(losses, batch.drawn) & losses.isfinite()
        loss = torch.where(is_counted, losses, 0.0).sum() / _get_expected_batch_size(batch.drawn)
        shared = joint[: len(x)]
        personal = () if is_absent(local_parts.personal) else joint[len(x) :]
        return StepGradient(shared, personal, loss, local_parts.buffers)

    def compute_noisy_mean(self, rows: Tensor, drawn: Tensor, stream: KeyedStream) -> Tensor:
        """Clip and sum per-example gradients, add noise, and divide by the expected size, [P].

        Args:
            rows: Gradient of each example, [B, P]. A non-finite gradient counts as zero.
            drawn: Actual and expected batch size, [2]; the batch consists of the first rows.
            stream: Source of the noise.
        """
        norms = l2_norm(rows)
        is_counted = _build_sampled_mask(rows, drawn) & norms.isfinite()
        # The scale is exactly 1 for a gradient whose norm is at most `clip`.
        scales = torch.where(is_counted, self.clip / norms.clamp(min=self.clip), 0.0)
        # 0 times infinity is NaN, which nansum skips.
        total = (scales[:, None] * rows).nansum(0)
        if self.noise:
            # Float32 noise never reaches 6 standard deviations, which an adversary may notice.
            precise = torch.float64 if self.has_float64 else rows.dtype
            normal = stream.normal((rows.shape[1],), precise).to(rows.dtype)
            total = total + self.noise * self.clip * normal
        return total / _get_expected_batch_size(drawn)


class StepAllowance:
    """Counter of the DP-SGD steps that a deployed client is still allowed to take.

    Steps are charged to the client's privacy budget in advance. Taking more steps than were granted
    raises RuntimeError.
    """

    def __init__(self) -> None:
        self._steps = 0

    @contextmanager
    def grant(self, steps: int) -> Iterator[None]:
        """Allow this many steps inside the context, and none after it."""
        self._steps = steps
        try:
            yield
        finally:
            self._steps = 0

    def take_step(self) -> None:
        """Use one step; raise RuntimeError if none is left."""
        if self._steps < 1:
            raise RuntimeError("the method needs a gradient that was not charged to the budget")
        self._steps -= 1


@dataclass(frozen=True, eq=False, kw_only=True)
class SiteGradients(PrivateGradients):
    """DP-SGD for a site (a client of a real deployment), with secret batches and noise.

    Each step samples its batch and its noise from a cryptographic generator instead of the run's
    seed. It must run eagerly, since a trace would reuse these random numbers.

    Attributes:
        rate: Probability with which each training example is included in a batch.
        reader: Reads the site's examples.
        rows: Indices of its training examples in the reader, [n].
        allowance: Limits the steps to those charged to the site's privacy budget; None without a
            budget.
    """

    rate: float
    reader: BatchReader = field(repr=False)
    rows: IntArray = field(repr=False)
    allowance: StepAllowance | None = field(default=None, repr=False)

    def draw_gradient(
        self,
        gradient_on: Callable[[Tensor, LocalParts, Tensor, Tensor, Batch], StepGradient],
        x: Tensor,
        local_parts: LocalParts,
        l2: float,
    ) -> StepGradient:
        """Return the DP-SGD gradient of a secretly sampled batch; the loss is reported as 0.

        The arguments are those of `PrivateGradients.compute_gradient`.
        """
        if self.allowance is not None:
            self.allowance.take_step()

        def compute(example: Tensor, target: Tensor, key: Tensor) -> tuple[Tensor]:
            single = Batch(key.new_zeros(1), key=key if self.reader.is_random else ())
            grad = gradient_on(x, local_parts, example[None], target[None], single)
            return (_join_vectors((grad.shared, grad.personal)),)

        secret = SecretRandom()
        point = _join_vectors((x, local_parts.personal))
        total = torch.zeros(len(point), dtype=torch.float64)
        total = total.to(x.device) if self.has_float64 else total
        for gradient in self._iterate_example_gradients(compute, secret):
            gradient = gradient.to(total.device).double()
            scale = self.clip / torch.linalg.vector_norm(gradient).clamp(min=self.clip)
            # A gradient that is not finite counts as zero.
            total += (scale * gradient).nan_to_num(0.0)
        total += self.noise * self.clip * secret.draw_normal(len(point)).to(total.device)
        joint = (total / (self.rate * len(self.rows))).to(x.dtype).to(x.device) + l2 * point
        personal = () if is_absent(local_parts.personal) else joint[len(x) :]
        return StepGradient(joint[: len(x)], personal, x.new_zeros(()), local_parts.buffers)

    def _iterate_example_gradients(
        self, compute: Callable[..., tuple[Tensor]], secret: SecretRandom
    ) -> Iterator[Tensor]:
        """Draw a Poisson batch, and yield the gradient that `compute` gives for each example."""
        rows = self.rows[secret.draw_subset(len(self.rows), self.rate)]
        if len(rows) == 0:
            return
        examples = self._read_batch(rows, secret)
        if self.allowance is None:
            yield from _map_examples(compute, *examples)[0]
            return
        # The coordinator chooses the model, which could amplify any effect of one row on the
        # rounding of another, or fail for particular rows.
        for example in zip(*examples, strict=True):
            try:
                yield from compute(*map(Tensor.clone, example))
            except Exception as error:
                warn(f"a row's gradient fails and counts as zero: {error}", stacklevel=1)

    def _read_batch(self, rows: IntArray, secret: SecretRandom) -> tuple[Tensor, Tensor, Tensor]:
        """Return the augmented inputs, the targets and the keys for dropout, each [B, ...]."""
        reader = self.reader
        device = self.reader.y.device
        inputs, targets = reader.read(Batch(torch.as_tensor(rows, device=device)))
        # With public draws by position, one more row would change the gradients of later rows.
        if reader.augment != NoAugment():
            rng = np.random.default_rng(secret.draw_integers(4))
            height, width = inputs.shape[-2:]
            draws = torch.as_tensor(reader.augment.draw(rng, 1, len(rows), (height, width))[0])
            inputs, targets = augment_batch(
                reader.augment, reader.dense, inputs, targets, draws.to(device)
            )
        return inputs, targets, torch.as_tensor(secret.draw_integers(len(rows)), device=device)


class SecretRandom:
    """Cryptographically secure random generator: a ChaCha20 stream whose key is never saved."""

    def __init__(self) -> None:
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

        # Each key makes one stream, so the nonce can be constant.
        cipher = Cipher(algorithms.ChaCha20(os.urandom(KEY_BYTES), bytes(16)), None)
        self._stream = cipher.encryptor()

    def draw_integers(self, count: int, bits: int = 63) -> NDArray[np.int64]:
        """Return uniform integers in [0, 2**bits), [count]."""
        words = np.frombuffer(self._stream.update(bytes(8 * count)), "<u8")
        return (words >> np.uint64(64 - bits)).astype(np.int64)

    def draw_subset(self, count: int, rate: float) -> IntArray:
        """Return a Poisson sample: each of `count` indices is in it with probability `rate`."""
        return np.flatnonzero(self.draw_integers(count, 62) < int(rate * 2**62))

    def draw_normal(self, count: int) -> Tensor:
        """Return standard normal numbers in float64, [count].

        Each is a scaled sum of four, which fills the gaps between the values of a single draw.
        """
        total = torch.zeros(count, dtype=torch.float64)
        for _ in range(4):
            uniform = (self.draw_integers(count, 52) + 0.5) / 2**52
            total += torch.special.ndtri(torch.from_numpy(uniform))
        return total / 2


def _map_examples(
    function: Callable[..., tuple[Tensor, ...]], *examples: Tensor
) -> tuple[Tensor, ...]:
    """Apply a function to each example of a batch, with vmap or, if that fails, in a loop.

    Each tensor in `examples` is [B, ...] and supplies one argument. Each result is stacked to
    [B, ...].
    """
    try:
        return map_rows(function)(*examples)  # type: ignore[return-value]
    except RuntimeError:
        # torch.vmap fails if the model or the loss reads tensor values in Python.
        outcomes = [function(*one) for one in zip(*examples, strict=True)]
        return tuple(torch.stack(parts) for parts in zip(*outcomes, strict=True))


def _join_vectors(parts: Tree) -> Tensor:
    """Concatenate all vectors in a nested tuple; a single vector is returned without a copy."""
    vectors = [*leaves(parts)]
    return vectors[0] if len(vectors) == 1 else torch.cat(vectors)


def _build_sampled_mask(rows: Tensor, actual_and_expected_size: Tensor) -> Tensor:
    """Return a mask [B] of the sampled `rows` [B, ...], which precede those that pad the batch."""
    return torch.arange(len(rows), device=rows.device) < actual_and_expected_size[0]


def _get_expected_batch_size(actual_and_expected_size: Tensor) -> Tensor:
    """Return the divisor of the noisy sum; at least 1, since a dummy step has no examples."""
    return actual_and_expected_size[1].clamp(min=1)
