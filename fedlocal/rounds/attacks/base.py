"""Base classes of data poisoning and model poisoning attacks."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple, Self

import numpy as np
from torch import Tensor

from fedlocal.slots import Guarantee, Strategy
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.rng import Purpose, derive_client_rng_keys
from fedlocal.vectors.trees import Tree

# Default fraction of Byzantine clients, if neither their ids nor a fraction is given.
DEFAULT_BYZANTINE_FRACTION = 0.2
# Maximum number of client ids in a message.
MAX_LISTED_CLIENTS = 5
log = get_logger(__name__)


@dataclass(frozen=True)
class Attack(ABC):  # noqa: B024 - they change data, updates or both
    """Base class of attacks by a set of Byzantine clients that is fixed for the whole run.

    Attributes:
        clients: Ids of the Byzantine clients.
        share: Fraction of all clients that are Byzantine, as an alternative to `clients`. The set
            is drawn once from the run's seed. If neither is given, the fraction is 0.2.
        from_round: Index of the first round of the attack.
    """

    clients: Sequence[int] | None = None
    share: float | None = None
    from_round: int = 0

    def __post_init__(self) -> None:
        """Raise ValueError for both clients and a share, or numbers out of range."""
        if isinstance(self.clients, int):
            raise ValueError(f"attack.clients must be a list of ids; write [{self.clients}]")
        if self.clients is not None and self.share is not None:
            raise ValueError(
                f"attack.clients={list(self.clients)} and attack.share={self.share} both specify"
                " the Byzantine clients; give one of them"
            )
        if self.share is not None:
            check_number("attack.share", self.share)
            if not 0 <= self.share < 1:
                raise ValueError(
                    f"attack.share must be in [0, 1), got {self.share}; a typical value is 0.2"
                )
        check_integer("attack.from_round", self.from_round, 0)
        if self.clients is not None:
            for client in self.clients:
                check_integer("attack.clients: an id", client, 0)
            # A list of the command line cannot be hashed.
            object.__setattr__(self, "clients", tuple(sorted(set(self.clients))))

    @property
    def ids(self) -> IntArray:
        """Ids of the Byzantine clients, as resolved by `among`."""
        return np.array(self.clients or (), dtype=np.int64)

    @property
    def names(self) -> str:
        """The first ids of the Byzantine clients, formatted for a message.

        >>> from fedlocal.rounds.attacks import SignFlip
        >>> SignFlip(clients=range(8)).names
        'clients 0, 1, 2, 3, 4 and 3 more'
        """
        unlisted = len(self.ids) - MAX_LISTED_CLIENTS
        more = f" and {unlisted} more" if unlisted > 0 else ""
        noun = "clients" if len(self.ids) > 1 else "client"
        first_ids = ", ".join(map(str, self.ids[:MAX_LISTED_CLIENTS]))
        return f"{noun} {first_ids}{more}"

    def among(self, num_clients: int, seed: int) -> Self:
        """Resolve the Byzantine clients: return a copy whose `clients` lists their ids.

        Args:
            num_clients: Total number of clients.
            seed: Random seed of the run.

        Raises:
            ValueError: A Byzantine client does not exist, or no client is honest.

        >>> from fedlocal.rounds.attacks import SignFlip
        >>> SignFlip(share=0.3).among(num_clients=10, seed=0).clients
        (1, 4, 7)
        """
        ids = self.clients
        if ids is None:
            share = DEFAULT_BYZANTINE_FRACTION if self.share is None else self.share
            count = max(1, round(share * num_clients)) if share else 0
            order = np.argsort(
                derive_client_rng_keys(seed, Purpose.ATTACK, np.arange(num_clients), 0)
            )
            ids = tuple(sorted(order[:count].tolist()))
        if ids and max(ids) >= num_clients:
            raise ValueError(
                f"attack.clients names client {max(ids)}, and the clients are 0 to"
                f" {num_clients - 1}"
            )
        if len(ids) == num_clients:
            raise ValueError(
                f"attack: all {num_clients} clients are Byzantine; at least one must be honest:"
                " use fewer attackers or more clients"
            )
        return replace(self, clients=ids, share=None)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The guarantees that a strategy must keep for the attack to be defined."""
        return frozenset()

    def check(self, strategy: Strategy) -> None:
        """Raise ValueError if the strategy breaks a guarantee that the attack requires."""
        parts = [(slot, part, part.breaks) for slot, part in strategy.components()]
        timing = strategy.timing
        for slot, part, breaks in [*parts, ("timing", timing.value, timing.breaks)]:
            for broken in sorted(self.requires & breaks, key=str):
                raise ValueError(
                    f"attack={type(self).__name__} needs: {broken.value};"
                    f" {slot}={part} breaks that. Use attack=label_flip, which works with every"
                    " method, or another method"
                )


@dataclass(frozen=True)
class DataAttack(Attack):
    """Base class of data poisoning: Byzantine clients train normally on modified examples."""

    def chosen(self, rows: IntArray, seed: int) -> IntArray:
        """Select the examples to poison from `rows`, the Byzantine clients' example indices.

        By default all of these indices are returned.
        """
        return rows

    @abstractmethod
    def poison(self, x: Tensor, y: Tensor, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return poisoned copies of the selected inputs and targets.

        Args:
            x: Inputs of all clients, [n, ...].
            y: Targets of all clients.
            rows: Indices of the examples to poison, [m].

        Raises:
            ValueError: The attack is not defined for these data.
        """

    def wanted(self, x: Tensor, test_x: Tensor, test_y: Tensor) -> tuple[Tensor, Tensor] | None:
        """Build the test set on which the attack's success rate is measured.

        Args:
            x: Inputs of all clients, [n, ...].
            test_x: Test inputs, [m, ...].
            test_y: Test targets.

        Returns:
            Test inputs, and the labels that the attacker wants the model to predict for them. None
            if the attack is untargeted.
        """
        return None


class Overheard(NamedTuple):
    """The information that Byzantine clients have when they forge their updates.

    Attributes:
        honest: Decoded updates of the honest clients of the cohort, [n, P].
        own: Updates that the Byzantine clients would send if they were honest, [m, P].
        honest_ids: Ids of the honest clients of the cohort, [n].
        ids: Ids of the Byzantine clients of the cohort, [m].
        weight: Total weight of the Byzantine clients in the mean.
        round_index: Index of the round.
        seed: Random seed of the run.
    """

    honest: Tensor
    own: Tensor
    honest_ids: IntArray
    ids: IntArray
    weight: float
    round_index: int
    seed: int


@dataclass(frozen=True)
class UpdateAttack(Attack):
    """Base class of model poisoning: the attack replaces the Byzantine clients' updates.

    Attributes:
        reads_others: Whether the attack reads the honest clients' updates. If it does and a cohort
            has no honest client, the Byzantine clients send honest updates.
        reads_own: Whether the attack reads the updates that the Byzantine clients would send if
            they were honest. If False, most strategies skip the training of these clients, and
            `Overheard.own` is NaN.
    """

    reads_others: ClassVar[bool] = True
    reads_own: ClassVar[bool] = True

    def __init_subclass__(cls) -> None:
        """Default `reads_own` to True in a subclass that defines `forge`."""
        super().__init_subclass__()
        if "forge" in vars(cls) and "reads_own" not in vars(cls):
            cls.reads_own = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The guarantees that the attack needs from the strategy.

        Updates must be relative to the received model. Rounds must be synchronous if the attack
        reads the honest clients' updates.
        """
        barrier = {Guarantee.BARRIER} if self.reads_others else set()
        return frozenset({Guarantee.FRESH_PUBLIC_COPY} | barrier)

    def init(self, x: Tensor) -> Tree:
        """Return the state before the first round of the attack; x [P] gives shape and dtype."""
        return ()

    @abstractmethod
    def forge(self, state: Tree, known: Overheard) -> tuple[Tensor, Tree]:
        """Return the forged updates, [m, P] or one row [1, P] for all, and the next state."""


def find_client_index(ids: IntArray, client: int) -> int | None:
    """Return the position of a client among sorted ids; None if it is not there."""
    matches = np.flatnonzero(ids == client)
    return int(matches[0]) if len(matches) else None


@dataclass(frozen=True)
class NoAttack(Attack):
    """No attack: all clients are honest, but metrics over clients exclude some clients.

    The excluded clients are those that would be Byzantine in an attack with the same settings, so
    the metrics of both runs are comparable. A run without any attack counts all clients.
    """

    def __post_init__(self) -> None:
        """Accept even settings that an attack would reject; `among` reports them."""

    def among(self, num_clients: int, seed: int) -> Self:
        """Resolve the excluded clients as `Attack.among` does; none if the settings are invalid.

        >>> NoAttack(share=0.3).among(num_clients=10, seed=0).clients
        (1, 4, 7)
        """
        try:
            super().__post_init__()
            return super().among(num_clients, seed)
        except ValueError as reason:
            log.warning(
                "attack=none counts all clients, since these settings are invalid for an attack:"
                " %s",
                reason,
            )
            return replace(self, clients=(), share=None)


def no_attack(
    clients: list[int] | None = None, share: float | None = None, **settings: object
) -> NoAttack:
    """Create the `attack=none` baseline of a sweep over attacks, in which all clients are honest.

    The would-be attackers, given by their ids (`clients`) or as a fraction (`share`), are left out
    of the metrics over clients, as under a real attack. Further `settings` belong to other attacks
    and are ignored.
    """
    return NoAttack(clients, share)
