"""Differentially private aggregation: the sum of clipped updates with Gaussian noise.

McMahan, Ramage, Talwar, Zhang. Learning Differentially Private Recurrent Language Models. 2018.
https://arxiv.org/abs/1710.06963
"""

from dataclasses import dataclass, field
from math import exp, sqrt
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots.capabilities import ReadsClippedSum
from fedlocal.slots.component import Guarantee, Round, Updates
from fedlocal.slots.mixing.base import Screening
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.rng import Purpose, SecretKey, create_generator
from fedlocal.vectors.running_sums import Rows, RunningSums
from fedlocal.vectors.trees import Tree

# Streams of random numbers: noise of changes, of counts, and of the first level of a tree.
UPDATE_STREAM = 0
COUNT_STREAM = 1
FIRST_TREE_STREAM = 2


@dataclass(frozen=True)
class PrivateMean(Screening, ReadsClippedSum):
    """Client-level DP: the sum of clipped updates plus noise, divided by a fixed client count.

    Each update is clipped to the norm `clip`, which bounds the effect of one client on the sum. The
    divisor is the expected cohort size, because the actual size would reveal who took part. Every
    component reads only the released result, and round information that is the same for any cohort.

    Attributes:
        clip: C, the maximum norm of a client's update.
        noise: z, the noise multiplier. The noise of the sum has the standard deviation z C in each
            coordinate.
        expected: Expected number of clients in a round.
        num_clients: Number of clients of the run.
        weights: Leave at "uniform": the private mean gives every client the same weight.
        restart: Index of the round at which the run last restarted with new noise.
    """

    clip: float = 1.0
    noise: float = 1.0
    expected: float = 1.0
    num_clients: int = 1
    restart: int = field(default=0, kw_only=True, repr=False)
    moves_alone: ClassVar[bool] = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also `EQUAL_STEPS`: a step count would reveal how many examples a client has."""
        return super().requires | {Guarantee.EQUAL_STEPS}

    def clipping_norm(self, state: Tree) -> float:
        return self.clip

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        return self.released(changes, info, self.clip, self.noise), state

    def released(self, changes: Tensor, info: Round, clip: float, noise: float) -> Tensor:
        """Return the sum of the clipped updates [S, P] plus noise, divided by `expected`, [P]."""
        clipped = sum_clipped_rows(changes, clip, 1 / self.expected)
        # Running sums have no shape.
        like = clipped.unsqueeze(0) if isinstance(changes, RunningSums) else changes
        return clipped + noise * clip / self.expected * self.draw(like, info)

    def draw(self, changes: Tensor, info: Round) -> Tensor:
        """Return the round's noise, with standard deviation 1, [P]."""
        return draw_standard_normal(changes, info.seed, UPDATE_STREAM, info.round_index)

    def screen(self, state: Tree, updates: Updates, info: Round) -> tuple[Updates, Tree]:
        info = info._replace(round_index=info.round_index - self.restart)
        released, state = self.rule(state, updates.changes, info)
        return Updates(released.unsqueeze(0)), state

    def screen_info(self, info: Round) -> Round:
        # No other component needs the key.
        seed = info.seed
        if isinstance(seed, SecretKey):
            seed = int(create_generator(seed, Purpose.MIXING).integers(1 << 63))
        return info._replace(
            seed=seed,
            read=info.read[:1],
            weights=torch.ones_like(info.weights[:1]),
            fraction=self.expected / self.num_clients,
            steps=info.steps[:1],
            step_sums=info.step_sums[:1],
            lengths=(),
            scale=1.0,
            staleness=torch.zeros_like(info.weights[:1]),
        )


@dataclass(frozen=True)
class AdaptivelyClippedMean(PrivateMean, ReadsClippedSum):
    """A private mean with adaptive clipping: the bound tracks a quantile of the update norms.

    Each client also reports whether its update is within the clipping norm. This report is
    privatized too: both releases together have the privacy cost of the noise multiplier `noise`.

    Andrew, Thakkar, McMahan, Ramaswamy. Differentially Private Learning with Adaptive Clipping.
    2021. https://papers.nips.cc/paper/2021/hash/91cff01af640a24e7f9f7a5ab407889f-Abstract.html

    Attributes:
        clip: C, the maximum norm of a client's update, in the first round.
        noise: z, the noise multiplier that gives the privacy cost of both releases together.
        expected: Expected number of clients in a round.
        num_clients: Number of clients of the run.
        quantile: gamma, the target fraction of updates that are not clipped.
        rate: eta_C, the learning rate of the clipping norm.
        weights: Leave at "uniform": the private mean gives every client the same weight.
        restart: As in `PrivateMean`.
    """

    clip: float = 0.1
    quantile: float = 0.5
    rate: float = 0.2

    @property
    def count_noise(self) -> float:
        """sigma_b, the standard deviation of the noise on the count of unclipped updates."""
        # Must exceed `noise` / 2, or no privacy budget would remain for the updates.
        return max(self.expected / 20, self.noise)

    @property
    def change_noise(self) -> float:
        """z_d, the noise multiplier of the updates, which is slightly larger than `noise`."""
        if self.noise == 0:
            return 0.0
        return (self.noise**-2 - (2 * self.count_noise) ** -2) ** -0.5

    def init(self, x: Tensor, num_clients: int) -> Tensor:
        return x.new_tensor(self.clip)

    def clipping_norm(self, state: Tensor) -> float:
        return float(state)

    def rule(self, state: Tensor, changes: Tensor, info: Round) -> tuple[Tensor, Tensor]:
        clip = float(state)
        released = self.released(changes, info, clip, self.change_noise)
        # With 1/2 subtracted from each report, a client changes the sum by 1/2 instead of 1.
        centered_count = int((l2_norm(changes) <= clip).sum()) - len(changes) / 2
        if self.noise:
            rng = create_generator(info.seed, Purpose.PRIVACY, COUNT_STREAM, info.round_index)
            centered_count += self.count_noise * rng.standard_normal()
        unclipped_fraction = 0.5 + centered_count / self.expected
        return released, state * exp(-self.rate * (unclipped_fraction - self.quantile))


@dataclass(frozen=True)
class MeanOfNoisyChanges(PrivateMean, ReadsClippedSum):
    """Distributed DP: a private mean in which the clients add the noise instead of the server.

    The server must see only the sum, through secure aggregation. If fewer than `least` clients
    respond, their noise is too weak, and the round is discarded.

    Attributes:
        clip: C, the maximum norm of a client's update.
        noise: z, the noise multiplier of the combined noise of `least` clients.
        expected: Expected number of clients in a round.
        num_clients: Number of clients of the run.
        least: Number of clients whose combined noise has the standard deviation z C.
        weights: Leave at "uniform": the private mean gives every client the same weight.
        restart: As in `PrivateMean`.
    """

    least: int = 1
    moves_alone: ClassVar[bool] = False

    def combines(self, clients: int) -> bool:
        return clients >= self.least

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        # A sum of independent normal numbers is normal, so one draw can stand for all clients.
        combined_noise = self.noise * sqrt(len(changes) / self.least)
        return self.released(changes, info, self.clip, combined_noise), state


@dataclass(frozen=True)
class TreeMean(PrivateMean, ReadsClippedSum):
    """A private mean by tree aggregation, for clients that take part once per epoch, in any order.

    Noise is added to the running sum over the epoch's rounds, and not to each round separately:
    after t rounds the model's noise consists of as many Gaussian vectors as t has ones in binary.
    The cohorts therefore need not be secret. This is DP-FTRL without momentum, which a server
    optimizer may add.

    Kairouz, McMahan, Song, Thakkar, Thakurta, Xu. Practical and Private (Deep) Learning without
    Sampling or Shuffling. 2021. https://arxiv.org/abs/2103.00039

    Attributes:
        clip: C, the maximum norm of a client's update.
        noise: z, the noise multiplier. Each node of the tree has noise of standard deviation z C.
        expected: Expected number of clients in a round.
        num_clients: Number of clients of the run.
        epoch: Number of rounds in which each client takes part at most once.
        weights: Leave at "uniform": the private mean gives every client the same weight.
        restart: As in `PrivateMean`.
    """

    epoch: int = 1

    def draw(self, changes: Tensor, info: Round) -> Tensor:
        round_in_epoch = info.round_index % self.epoch
        start = info.round_index - round_in_epoch

        def sum_noise(tree_nodes: frozenset[tuple[int, int]]) -> Tensor:
            total = changes.new_zeros(changes.shape[1])
            for level, first in sorted(tree_nodes):
                total += draw_standard_normal(
                    changes, info.seed, FIRST_TREE_STREAM + level, start + first
                )
            return total

        before = _find_covering_tree_nodes(round_in_epoch)
        after = _find_covering_tree_nodes(round_in_epoch + 1)
        return sum_noise(after - before) - sum_noise(before - after)


def _find_covering_tree_nodes(num_rounds: int) -> frozenset[tuple[int, int]]:
    """Return the nodes of DP-FTRL's binary tree whose ranges make up rounds 0 to `num_rounds` - 1.

    A node (level, first round) stands for 2**level consecutive rounds. The noise of a running sum
    over the rounds is the sum of these nodes' noise.

    >>> sorted(_find_covering_tree_nodes(6))
    [(1, 4), (2, 0)]
    """
    levels = [level for level in range(num_rounds.bit_length()) if num_rounds >> level & 1]
    return frozenset((level, (num_rounds >> level + 1) << level + 1) for level in levels)


def sum_clipped_rows(rows: Rows, clip: float, factor: float = 1.0) -> Tensor:
    """Clip each row [S, P] to the L2 norm `clip`, and return `factor` times their sum, [P].

    A row that is not finite counts as zero. If `rows` is a `RunningSums`, which keeps only sums,
    the rows must have been clipped with `clip_rows` before they were added.

    >>> sum_clipped_rows(torch.tensor([[3.0, 4.0], [0.6, 0.8], [-1.0, 0.0]]), clip=2)
    tensor([0.8000, 2.4000])
    """
    norms = l2_norm(rows)
    if isinstance(rows, RunningSums):
        return rows.weighted(torch.full_like(norms, factor))
    finite = norms.isfinite()
    if not bool(finite.all()):
        rows = rows[finite]
        norms = norms[finite]
    # Exactly 1 for a row that is short enough.
    scales = clip / norms.clamp(min=clip)
    return torch.tensordot(factor * scales, rows, dims=1)


def clip_rows(rows: Tensor, norms: Tensor, clip: float) -> Tensor:
    """Return the rows [n, P], each scaled down to an L2 norm of at most `clip`.

    `norms` [n] are the rows' precomputed norms. A row whose norm is not finite becomes zeros.
    """
    scales = (clip / norms.clamp(min=clip)).to(rows.dtype)
    return (scales.unsqueeze(1) * rows).masked_fill_(~norms.isfinite().unsqueeze(1), 0)


def draw_standard_normal(like: Tensor, seed: int, stream: int, round_index: int) -> Tensor:
    """Draw a standard normal vector [P] for differential privacy, identically on every machine.

    `like` [S, P] gives the length, dtype and device. `stream` keeps different uses independent,
    such as the levels of DP-FTRL's tree.
    """
    dtype = np.float64 if like.dtype == torch.float64 else np.float32
    rng = create_generator(seed, Purpose.PRIVACY, stream, round_index)
    return torch.from_numpy(rng.standard_normal(like.shape[1], dtype=dtype)).to(like)
