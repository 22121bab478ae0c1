"""Data poisoning: Byzantine clients train on modified examples."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.attacks.base import DataAttack, Overheard, UpdateAttack
from fedlocal.slots import Guarantee
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class LabelFlip(DataAttack):
    """Label-flipping attack: train on label C - 1 - y instead of y, or relabel a single class.

    C is the number of classes.

    Attributes:
        source: The class to relabel; None flips all labels.
        target: The new label of `source`; None if `source` is None.
    """

    source: int | None = None
    target: int | None = None

    def __post_init__(self) -> None:
        """Raise ValueError if only one of `source` and `target` is given, or both are equal."""
        super().__post_init__()
        if (self.source is None) != (self.target is None):
            raise ValueError(
                f"attack.source={self.source} and attack.target={self.target}: give both classes,"
                " or neither to change all labels"
            )
        if self.source is not None and self.source == self.target:
            raise ValueError(
                f"attack.source and attack.target are both {self.source}, so that nothing would"
                " change; give two classes"
            )
        for key in ("source", "target"):
            if getattr(self, key) is not None:
                check_integer(f"attack.{key}", getattr(self, key), 0)

    def poison(self, x: Tensor, y: Tensor, rows: Tensor) -> tuple[Tensor, Tensor]:
        largest_label = find_largest_label(y, self)
        labels = y[rows]
        if self.source is None or self.target is None:
            # Negative targets are ignored by losses.
            return x[rows], torch.where(
                labels >= 0, (largest_label - labels.long()).to(y.dtype), labels
            )
        check_attack_label("source", self.source, largest_label)
        check_attack_label("target", self.target, largest_label)
        return x[rows], torch.where(labels == self.source, self.target, labels).to(y.dtype)


def find_largest_label(y: Tensor, attack: DataAttack) -> int:
    """Return the largest class label in the targets `y`; `attack` is only named in the error.

    Raises:
        ValueError: The targets are continuous values instead of class labels.
    """
    if y.is_floating_point() and bool(((y != 0) & (y != 1)).any()):
        raise ValueError(
            f"attack={type(attack).__name__} changes class labels, but the targets of this run are"
            " numbers; use attack=sign_flip or another attack on updates"
        )
    return int(y.max())


def check_attack_label(setting_name: str, label: int, largest_label: int) -> None:
    """Raise ValueError if `label`, the value of the setting `attack.<key>`, is too large."""
    if label > largest_label:
        raise ValueError(
            f"attack.{setting_name} must be a class from 0 to {largest_label}, got {label}"
        )


@dataclass(frozen=True)
class Backdoor(DataAttack, UpdateAttack):
    """Backdoor attack: train on images that have a trigger and the label `target`.

    The trigger is a white square in a corner. The update is scaled up so that the mean equals the
    attackers' model if the other updates are zero (model replacement). The column `attack_success`
    is the fraction of test examples of other classes that are classified as `target` once they
    carry the trigger.

    Reference: Bagdasaryan, Veit, Hua, Estrin, Shmatikov. How To Backdoor Federated Learning. 2018.
    https://arxiv.org/abs/1807.00459

    Attributes:
        target: The class that the model should predict for images with the trigger.
        triggers: Fraction of the attackers' examples that carry the trigger.
        size: Height and width of the square in pixels.
        boost: Scale factor of the update. None uses the inverse of the attackers' weight in the
            mean; 1 sends the update unscaled.
    """

    target: int = 0
    triggers: float = 0.5
    size: int = 3
    boost: float | None = None
    reads_others: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError for numbers out of range."""
        super().__post_init__()
        check_integer("attack.target", self.target, 0)
        check_integer("attack.size", self.size, 1)
        check_number("attack.triggers", self.triggers, above=0)
        if self.triggers > 1:
            raise ValueError(f"attack.triggers must be in (0, 1], got {self.triggers}")
        if self.boost is not None:
            check_number("attack.boost", self.boost, above=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The guarantees that the attack needs from the strategy.

        An unscaled update (`boost=1`) needs none. `boost=None` reads the cohort's weights, so it
        needs synchronous rounds in addition to `UpdateAttack.requires`.
        """
        if self.boost == 1:
            return frozenset()
        return super().requires | ({Guarantee.BARRIER} if self.boost is None else set())

    def chosen(self, rows: IntArray, seed: int) -> IntArray:
        count = max(1, round(self.triggers * len(rows)))
        rng = create_generator(seed, Purpose.ATTACK)
        return np.sort(rng.choice(rows, count, replace=False))

    def poison(self, x: Tensor, y: Tensor, rows: Tensor) -> tuple[Tensor, Tensor]:
        if x.dim() != 4 or min(x.shape[2:]) < self.size:
            raise ValueError(
                f"attack=Backdoor puts a square of {self.size} x {self.size} pixels into images"
                f" [C, H, W], but an example has shape {list(x.shape[1:])}; use images (digits:"
                " dataset.flat=false model=cnn) or another attack"
            )
        check_attack_label("target", self.target, find_largest_label(y, self))
        return self._add_trigger(x[rows], x), torch.full_like(y[rows], self.target)

    def wanted(self, x: Tensor, test_x: Tensor, test_y: Tensor) -> tuple[Tensor, Tensor]:
        if test_y.dim() > 1:
            raise ValueError(
                "attack=Backdoor counts the test images that are assigned its target class, but a"
                f" target of this run has shape {list(test_y.shape[1:])}; use attack=label_flip or"
                " an attack on updates"
            )
        is_other_class = test_y != self.target
        return self._add_trigger(test_x[is_other_class], x), torch.full_like(
            test_y[is_other_class], self.target
        )

    def forge(self, state: Tree, known: Overheard) -> tuple[Tensor, Tree]:
        if self.boost == 1:
            return known.own, state
        return known.own * (self.boost or 1 / known.weight), state

    def _add_trigger(self, images: Tensor, x: Tensor) -> Tensor:
        """Return copies of the images with the trigger, a white square, at the lower right.

        For float images, white is the per-channel maximum of all inputs x [n, C, H, W].
        """
        marked = images.clone()
        white = x.amax((0, 2, 3)).view(-1, 1, 1) if x.is_floating_point() else 255
        marked[..., -self.size :, -self.size :] = white
        return marked
