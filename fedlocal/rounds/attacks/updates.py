"""Model poisoning: Byzantine clients send forged updates."""

from dataclasses import dataclass
from math import inf
from statistics import NormalDist
from typing import ClassVar, Literal, NamedTuple, get_args

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.attacks.base import Overheard, UpdateAttack, find_client_index
from fedlocal.slots.mixing.robust.statistics import compute_squared_distances
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.rng import Purpose, create_generator, iter_client_generators
from fedlocal.vectors.trees import Tree

Direction = Literal["unit", "deviation", "sign"]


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
        z = compute_alie_z(len(known.honest), len(known.own)) if self.z is None else self.z
        deviation = known.honest.std(0, correction=0)
        return (known.honest.mean(0) - z * deviation).unsqueeze(0), state


def compute_alie_z(num_honest: int, num_byzantine: int) -> float:
    """Return the ALIE paper's z for these numbers of honest and Byzantine clients.

    It is the largest shift, in standard deviations and at least 0, at which the attackers and the
    honest updates that lie further from the mean still form a majority.

    >>> round(compute_alie_z(26, 24), 4), round(compute_alie_z(20, 5), 4), compute_alie_z(8, 2)
    (1.4261, 0.2533, 0.0)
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
        return (mean + _find_min_max_scale(honest, mean, p) * p).unsqueeze(0), state


def _find_min_max_scale(honest_updates: Tensor, mean: Tensor, p: Tensor) -> Tensor:
    """Return the largest step gamma >= 0 of the min-max attack along the unit vector p [P].

    The distance of mean + gamma p to each of the honest updates [n, P] must not exceed the largest
    distance between two of them. Each update bounds gamma by the larger root of a quadratic.
    """
    squared_diameter = compute_squared_distances(honest_updates).max().to(honest_updates)
    offsets = mean - honest_updates
    projections = offsets @ p
    roots = (projections.square() + squared_diameter - offsets.square().sum(1)).clamp(min=0).sqrt()
    return (roots - projections).min().clamp(min=0)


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
