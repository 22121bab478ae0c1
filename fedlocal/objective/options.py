"""Options of a run's model and of its local steps."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from fedlocal.objective.augment import Augment, NoAugment
from fedlocal.objective.precision import Precision
from fedlocal.utils.checks import check_integer, check_number, check_types

Buffers = Literal["average", "personal", "frozen"]


@dataclass(frozen=True)
class ModelOptions:
    """Options that say which parts of a model are trained, and which are exchanged.

    A pattern is the name of a parameter or of a module, with `*` and `?` as in file names.

    Attributes:
        frozen: Patterns of parameters that are not trained, not sent and not counted in bytes,
            like those without `requires_grad`.
        personal: Patterns of parameters that each client trains for itself and never sends.
        buffers: Treatment of buffers that `forward` changes, such as running statistics: "average"
            averages them with the models (uncompressed), "personal" leaves them with their client,
            "frozen" keeps their values (their layers are in eval mode throughout).
        l2: Coefficient of the term l2 / 2 |parameters|^2 of the objective.
        personal_steps: Number of local steps at the start of each round that train only the
            personal parameters; the remaining steps train only the shared parameters, as in FedRep.
            0 trains both in every step, as in FedPer.
    """

    frozen: Sequence[str] = ()
    personal: Sequence[str] = ()
    buffers: Buffers = "average"
    l2: float = 0.0
    personal_steps: int = 0

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown treatment of buffers, or patterns that are not a list."""
        if self.buffers not in get_args(Buffers):
            allowed = ", ".join(get_args(Buffers))
            raise ValueError(f"buffers must be one of {allowed}, got {self.buffers!r}")
        check_number("l2", self.l2, "; 0 = no regularization", least=0)
        check_integer("personal_steps", self.personal_steps, 0)
        if self.personal_steps and not self.personal:
            raise ValueError(
                f"personal_steps={self.personal_steps} trains personal parameters, but personal is"
                " empty; name them, for example personal=['head']"
            )
        for key in ("frozen", "personal"):
            if isinstance(getattr(self, key), str):
                raise ValueError(
                    f"{key} must be a list of patterns, got {getattr(self, key)!r}; for example"
                    f" {key}=[{getattr(self, key)!r}]"
                )


@dataclass(frozen=True)
class StepOptions:
    """Options of the gradient computation in local steps.

    Attributes:
        augment: Data augmentation of the images.
        precision: Precision of the forward and backward pass: "full" (the run's dtype), "tf32" or
            "bf16" (autocast).
        clip_norm: Maximum norm of the gradient; None disables clipping.
        accumulate: Number of micro-batches per batch for gradient accumulation.
    """

    augment: Augment = NoAugment()
    precision: Precision = "full"
    clip_norm: float | None = None
    accumulate: int = 1

    def __post_init__(self) -> None:
        """Refuse an augmentation of another type, or a number that is not positive."""
        check_integer("accumulate", self.accumulate, 1, "; 1 disables gradient accumulation")
        check_types(augment=(self.augment, Augment))
        if self.clip_norm is not None:
            advice = "; null (None) disables gradient clipping"
            check_number("clip_norm", self.clip_norm, advice, above=0, infinite=True)
