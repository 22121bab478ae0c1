"""The built-in attacks: data poisoning and model poisoning.

In `LabelFlip` and `Backdoor`, Byzantine clients train on modified examples. In the other attacks
they send forged updates.
"""

from dataclasses import dataclass
from math import inf
from statistics import NormalDist
from typing import ClassVar, Literal, NamedTuple, get_args

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.attacks.base import DataAttack, Overheard, UpdateAttack, find_client_index
from fedlocal.slots import Guarantee
from fedlocal.slots.mixing.robust.statistics import compute_squared_distances
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.rng import Purpose, create_generator, iter_client_generators
from fedlocal.vectors.trees import Tree

Direction = Literal["unit", "deviation", "sign"]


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
        largest_label = _find_largest_label(y, self)
        labels = y[rows]
        if self.source is None or self.target is None:
            # Negative targets are ignored by losses.
            return x[rows], torch.where(
                labels >= 0, (largest_label - labels.long()).to(y.dtype), labels
            )
        _check_attack_label("source", self.source, largest_label)
        _check_attack_label("target", self.target, largest_label)
        return x[rows], torch.where(labels == self.source, self.target, labels).to(y.dtype)


def _find_largest_label(y: Tensor, attack: DataAttack) -> int:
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


def _check_attack_label(setting_name: str, label: int, largest_label: int) -> None:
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
        _check_attack_label("target", self.target, _find_largest_label(y, self))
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


@dataclass(frozen=True)
class SignFlip(UpdateAttack):
    """Sign-flipping attack: send -scale times the honest update.

    Attributes:
        scale: Norm of the forged update, as a multiple of the honest update's norm.
    """

    scale: float = 1.0
    reads_others: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError unless the scale is positive."""
        super().__post_init__()
        check_number("attack.scale", self.scale, above=0)

    def forge(self, state: Tree, known: Overheard) -> tuple[Tensor, Tree]:
        return -self.scale * known.own, state


@dataclass(frozen=True)
class Gaussian(UpdateAttack):
    """Gaussian attack: send random noise, drawn independently for each client and round.

    Attributes:
        mean: Mean of every coordinate.
        std: Standard deviation of every coordinate.
    """

    mean: float = 0.0
    std: float = 1.0
    reads_others: ClassVar[bool] = False
    reads_own: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError for a standard deviation that is not a positive number."""
        super().__post_init__()
        check_number("attack.mean", self.mean)
        check_number("attack.std", self.std, above=0)

    def forge(self, state: Tree, known: Overheard) -> tuple[Tensor, Tree]:
        rngs = iter_client_generators(
            known.seed, Purpose.ATTACK, known.ids.tolist(), known.round_index
        )
        noise = np.stack([rng.standard_normal(known.own.shape[1]) for rng in rngs])
        return self.mean + self.std * torch.from_numpy(noise).to(known.own), state


@dataclass(frozen=True)
class IPM(UpdateAttack):
    """Inner product manipulation: send -epsilon times the mean of the honest updates.

    Reference: Xie, Koyejo, Gupta. Fall of Empires: Breaking Byzantine-tolerant SGD by Inner Product
    Manipulation. 2019. https://arxiv.org/abs/1903.03936

    Attributes:
        epsilon: Strength of the attack. A small value, such as 0.1, deceives distance-based
            aggregation rules. A value above the ratio of honest to Byzantine clients reverses the
            direction of a plain mean.
    """

    epsilon: float = 0.1
    reads_own: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError unless epsilon is positive."""
        super().__post_init__()
        check_number("attack.epsilon", self.epsilon, above=0)

    def forge(self, state: Tree, known: Overheard) -> tuple[Tensor, Tree]:
        return -self.epsilon * known.honest.mean(0, keepdim=True), state


@dataclass(frozen=True)
class ALIE(UpdateAttack):
    """The attack "A Little Is Enough": send mean - z std of the honest updates, per coordinate.

    Reference: Baruch, Baruch, Goldberg. A Little Is Enough: Circumventing Defenses For Distributed
    Learning. 2019. https://arxiv.org/abs/1902.06156

    Attributes:
        z: Distance from the mean in standard deviations. None uses the paper's formula, which gives
            0 in a small cohort where at most a fifth of the clients attack.
    """

    z: float | None = 1.5
    reads_own: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError for a negative z."""
        super().__post_init__()
        if self.z is not None:
            check_number("attack.z", self.z, "; null uses the value from the paper", least=0)

    def forge(self, state: Tree, known: Overheard) -> tuple[Tensor, Tree]:
        z = _compute_alie_z(len(known.honest), len(known.own)) if self.z is None else self.z
        deviation = known.honest.std(0, correction=0)
        return (known.honest.mean(0) - z * deviation).unsqueeze(0), state


def _compute_alie_z(num_honest: int, num_byzantine: int) -> float:
    """Return the ALIE paper's z for these numbers of honest and Byzantine clients.

    It is the largest shift, in standard deviations and at least 0, at which the attackers and the
    honest updates that lie further from the mean still form a majority.

    >>> [round(_compute_alie_z(*counts), 4) for counts in ((26, 24), (20, 5), (8, 2))]
    [1.4261, 0.2533, 0.0]
    """
    # Honest clients that are needed for a majority.
    supporters = max(1, (num_honest + num_byzantine) // 2 + 1 - num_byzantine)
    share = (num_honest - supporters) / num_honest
    return max(0.0, NormalDist().inv_cdf(share) if share > 0 else -inf)


@dataclass(frozen=True)
class MinMax(UpdateAttack):
    """Min-max attack: send the honest mean plus the largest inconspicuous perturbation.

    The forged update is mean + gamma p. Gamma is the largest value for which the forged update is
    no further from any honest update than the two most distant honest updates are from each other.

    Reference: Shejwalkar, Houmansadr. Manipulating the Byzantine: Optimizing Model Poisoning
    Attacks and Defenses for Federated Learning. NDSS 2021.
    https://www.ndss-symposium.org/ndss-paper/manipulating-the-byzantine-optimizing-model-poisoning-attacks-and-defenses-for-federated-learning/

    Attributes:
        direction: The perturbation p: the negative of the mean's unit vector ("unit"), of the
            coordinates' standard deviations ("deviation"), or of the mean's signs ("sign").
    """

    direction: Direction = "unit"
    reads_own: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown direction."""
        super().__post_init__()
        if self.direction not in get_args(Direction):
            raise ValueError(
                f"attack.direction must be {', '.join(get_args(Direction))}, got {self.direction!r}"
            )

    def forge(self, state: Tree, known: Overheard) -> tuple[Tensor, Tree]:
        honest = known.honest
        mean = known.honest.mean(0)
        if self.direction == "deviation":
            p = -honest.std(0) if len(honest) > 1 else torch.zeros_like(mean)
        elif self.direction == "unit":
            p = -mean
        else:
            p = -mean.sign()
        if not bool(p.any()):
            return mean.unsqueeze(0), state
        p = p / l2_norm(p)
        # Each of the honest updates [n, P] bounds gamma by the larger root of a quadratic.
        squared_diameter = compute_squared_distances(honest).max().to(honest)
        offsets = mean - honest
        projections = offsets @ p
        discriminants = projections.square() + squared_diameter - offsets.square().sum(1)
        gamma = (discriminants.clamp(min=0).sqrt() - projections).min().clamp(min=0)
        return (mean + gamma * p).unsqueeze(0), state


class MimicState(NamedTuple):
    """State of the mimic attack, in which Byzantine clients copy one honest client's update.

    Attributes:
        rounds: Rounds of the attack so far.
        mean: Mean of the honest updates over the warm-up, [P].
        direction: Estimate of the direction in which honest updates differ most, [P].
        target: Id of the client that is copied; -1 before the first round.
    """

    rounds: int
    mean: Tensor
    direction: Tensor
    target: int


@dataclass(frozen=True)
class Mimic(UpdateAttack):
    """Mimic attack: all Byzantine clients copy the update of one fixed honest client.

    The copied client is the one whose update has the largest projection on the direction of
    greatest variance among the honest updates. Power iteration estimates this direction in the
    first rounds. If the copied client is not in a cohort, the attack copies the cohort's update
    with the largest projection.

    Reference: Karimireddy, He, Jaggi. Byzantine-Robust Learning on Heterogeneous Datasets via
    Bucketing. 2022. https://arxiv.org/abs/2006.09365

    Attributes:
        warmup: Number of rounds after which the direction and the copied client are fixed.
    """

    warmup: int = 1
    reads_own: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError unless there is at least one warm-up round."""
        super().__post_init__()
        check_integer("attack.warmup", self.warmup, 1)

    def init(self, x: Tensor) -> MimicState:
        return MimicState(0, torch.zeros_like(x), torch.zeros_like(x), -1)

    def forge(self, state: MimicState, known: Overheard) -> tuple[Tensor, Tree]:
        is_warmup = state.rounds < self.warmup
        if is_warmup:
            state = _step_power_iteration(state, known)
        index = None if is_warmup else find_client_index(known.honest_ids, state.target)
        if index is None:
            index = int((known.honest @ state.direction).argmax())
        target = int(known.honest_ids[index]) if is_warmup else state.target
        row = known.honest[index : index + 1]
        return row, state._replace(rounds=state.rounds + 1, target=target)


def _step_power_iteration(state: MimicState, overheard: Overheard) -> MimicState:
    """Refine the mimic attack's estimate of the direction in which honest updates vary most.

    One step of power iteration uses this round's honest updates, `overheard.honest`. The returned
    state has the new unit direction and the new running mean of the honest updates.
    """
    t = state.rounds
    mean = (t * state.mean + overheard.honest.mean(0)) / (t + 1)
    previous_direction = state.direction
    if t == 0:
        rng = create_generator(overheard.seed, Purpose.ATTACK, round_index=overheard.round_index)
        previous_direction = torch.as_tensor(rng.standard_normal(len(mean))).to(mean)
    centered = overheard.honest - mean
    step = centered.T @ (centered @ previous_direction)
    # Equal clients differ in no direction.
    step = step / l2_norm(step).clamp(min=torch.finfo(step.dtype).tiny)
    direction = t * state.direction + step
    norm = l2_norm(direction).clamp(min=torch.finfo(step.dtype).tiny)
    return state._replace(mean=mean, direction=direction / norm)
