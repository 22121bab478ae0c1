"""DP-SGD at a site of a deployment, with batches and noise that do not depend on the run's seed."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.augment import NoAugment
from fedlocal.objective.gradients import Batch, LocalParts, StepGradient
from fedlocal.objective.randomness.secret_random import SecretRandom
from fedlocal.objective.steps.batch_reader import BatchReader, augment_batch
from fedlocal.objective.steps.private_gradients import PrivateGradients, join_vectors, map_examples
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import warn
from fedlocal.vectors.trees import is_absent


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
            return (join_vectors((grad.shared, grad.personal)),)

        secret = SecretRandom()
        point = join_vectors((x, local_parts.personal))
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
            yield from map_examples(compute, *examples)[0]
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
