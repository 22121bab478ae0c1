"""`privacy=example` (DP-SGD): add noise to clipped per-example gradients in each local step."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from math import ceil, inf
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.target_check import iterate_target_blocks
from fedlocal.objective.checks.dry_run import (
    compute_forward_check_batch_limit,
    run_check_or_skip_on_oom,
    translate_user_errors,
)
from fedlocal.objective.checks.rowwise_check import is_mean_over_examples
from fedlocal.objective.layout import BATCH_NORMS
from fedlocal.objective.loss_context import get_loss_name
from fedlocal.objective.steps.private_gradients import PrivateGradients
from fedlocal.rounds.extensions.availability import Availability, get_availability
from fedlocal.rounds.extensions.server_training import ServerTraining
from fedlocal.rounds.privacy.accounting import (
    PLD_ACCOUNTANT,
    Account,
    Cohorts,
    EpsilonCurve,
    PoissonCohorts,
    check_accountant_installed,
)
from fedlocal.rounds.privacy.base import (
    RELEASE_DESCRIPTION,
    GaussianNoise,
    PrivateMethod,
    ReleaseCounter,
    is_unmodified_sampler,
)
from fedlocal.rounds.privacy.checks import (
    check_no_gradient_or_loss_readers,
    check_no_stopping_on_client_data,
    check_one_gradient_per_step,
)
from fedlocal.rounds.privacy.sites import SiteAccount
from fedlocal.slots import Strategy
from fedlocal.slots.mixing import FLTrust
from fedlocal.slots.sampling import Fixed, PoissonSampling, RoundRobin, UniformSampling
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.machine.device import has_float64
from fedlocal.utils.run_warnings import get_logger

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation

log = get_logger(__name__)

# Samplings whose cohorts follow from the round alone, where all clients are available.
PREDICTABLE_SAMPLINGS = UniformSampling, PoissonSampling, RoundRobin, Fixed

# Number of different targets, and of other examples, on which a loss is tried.
NUM_PROBE_ROWS = 64


@dataclass(frozen=True, eq=False)
class LocalBatches(Cohorts):
    """Accounting for DP-SGD, whose local mini-batches are Poisson samples.

    Each of client i's n_i examples joins a batch independently with probability B / n_i.

    Clients share no example, so epsilon is the largest of all clients, each for its own steps.

    Attributes:
        rates: Sampling rate B / n_i, at most 1, of each client for the batch size B, [K].
        taken: Counts the local steps of each client.
        expected_clients: Expected number of clients in a round.
    """

    rates: FloatArray
    taken: ReleaseCounter
    expected_clients: float
    are_known: ClassVar[bool] = True

    def __eq__(self, other: object) -> bool:
        """Override `Cohorts.__eq__`, under which runs with equally many clients are equal."""
        return self is other

    def __hash__(self) -> int:
        return id(self)

    @property
    def relation(self) -> str:
        return "an example of a client is added or removed; how many it has is known"

    @property
    def text(self) -> str:
        low = self.rates.min()
        high = self.rates.max()
        between = f"{low:.3g}" if low == high else f"{low:.3g} to {high:.3g}"
        return f"Poisson, each example in each local step with probability {between}"

    @property
    def expected(self) -> float:
        return self.expected_clients

    @property
    def accountant(self) -> str:
        return PLD_ACCOUNTANT

    def curve(self, noise: float, delta: float) -> EpsilonCurve:
        return lambda rounds: self.epsilon(self.taken.count_after(rounds), noise, delta)

    def epsilon(self, taken: IntArray, noise: float, delta: float) -> float:
        """Return the largest epsilon of the clients after these numbers of steps, [K]."""
        costs = (
            Account(PoissonCohorts(1, rate), noise, delta).epsilon(steps) or 0.0
            for rate, steps in find_max_epsilon_candidates(self.rates, taken)
        )
        return max(costs, default=0.0)


def find_max_epsilon_candidates(
    sampling_rates: FloatArray, steps: IntArray
) -> Iterator[tuple[float, int]]:
    """Yield (sampling rate, steps) of the clients that may have the largest DP-SGD epsilon.

    Epsilon grows with a client's example sampling rate and with its number of steps. So only the
    clients on the Pareto front of `sampling_rates` and `steps` need to be evaluated.

    >>> list(find_max_epsilon_candidates(np.array([0.1, 0.5, 0.2, 0.1]), np.array([9, 3, 3, 8])))
    [(0.5, 3), (0.1, 9)]
    """
    max_steps = 0
    for client in np.lexsort((-steps, -sampling_rates)):
        if steps[client] > max_steps:
            max_steps = int(steps[client])
            yield float(sampling_rates[client]), max_steps


def build_dp_sgd_accounting_inputs(sim: Simulation) -> LocalBatches:
    """Build the sampling rates and step counts that the DP-SGD accounting needs.

    Clients that were sampled count as if they had taken all of their steps. With varying
    availability or a custom sampling rule, all clients count in every round. A server with private
    examples counts as one more client, which takes part in every round.
    """
    sampling = sim.strategy.sampling
    period = sim.strategy.period
    everyone = np.arange(len(sim.clients))
    sizes = count_private_examples(sim)
    server = np.arange(len(everyone), len(sizes))
    # The closure must not capture `sim`, which cached accounts would keep in memory.
    participation = sim.participation
    seed = sim.draw_seed
    rates = np.minimum(1.0, (sim.batch_size or sizes.max()) / sizes)
    epochs = np.append(sim.epochs, 1 / rates[server])
    are_cohorts_known = (
        is_unmodified_sampler(sampling, *PREDICTABLE_SAMPLINGS)
        and get_availability(sim) == Availability()
    )

    def count_round_steps(round_index: int) -> tuple[IntArray, IntArray]:
        clients = everyone
        if are_cohorts_known:
            clients = sampling.cohort(len(everyone), participation, seed, round_index)
        clients = np.append(clients, server)
        return clients, period.steps(period.init(), round_index, epochs[clients])

    return LocalBatches(
        num_clients=len(everyone),
        participation=sim.participation,
        rates=rates,
        taken=ReleaseCounter(len(sizes), count_round_steps),
        expected_clients=sim.participation * len(everyone),
    )


def count_private_examples(sim: Simulation) -> IntArray:
    """Return the number of examples that DP-SGD protects at each client.

    If the server also trains on private examples, their number is appended as a last entry.
    """
    server = sim.find(ServerTraining)
    server_sizes = [len(server.root.x)] if server is not None and server.is_private else []
    return np.append(sim.clients.sizes, server_sizes).astype(np.int64)


@dataclass(frozen=True)
class ExamplePrivacy(GaussianNoise):
    """Example-level differential privacy (DP-SGD), which protects each training example.

    In each local step a client clips the per-example gradients, adds Gaussian noise to their sum,
    and divides by the expected batch size.

    Reference: Abadi et al. 2016. https://arxiv.org/abs/1607.00133

    Attributes:
        clip: Clipping norm C of each example's gradient.
        noise: Noise multiplier: the noise's standard deviation divided by `clip`. None calibrates
            the noise to `epsilon`, or uses 1 without `epsilon`.
        epsilon: Privacy budget of the whole run, as an alternative to `noise`.
        delta: The delta of (epsilon, delta)-DP. It should be far below 1 / number of a client's
            examples.
        rounds: Number of rounds for which the noise is calibrated to `epsilon`; None uses the
            rounds of the run. A run may be extended up to this number.
        seed: A seed for the noise, which makes the run a repeatable simulation: epsilon does not
            hold against anyone who knows it. None draws a secret key.
        assume_public: States that no client's data went into the evaluation sets, initial weights
            and statistics whose origin the run cannot verify, which a budget otherwise refuses.
    """

    def method(
        self, strategy: Strategy, num_clients: int, participation: float, rounds: int
    ) -> PrivateMethod:
        check_accountant_installed()
        check_no_gradient_or_loss_readers(strategy)
        return PrivateMethod(strategy, None)

    def applied(self, sim: Simulation) -> Simulation:
        mixing = sim.strategy.mixing
        public = isinstance(mixing, FLTrust) and mixing.public
        server = None if public else sim.find(ServerTraining)
        if server is not None:
            sim = sim.with_extension(replace(server, is_private=True))
        largest = int(count_private_examples(sim).max())
        if self.delta >= 1 / largest:
            raise ValueError(
                f"privacy.delta={self.delta:g} is large enough to reveal one of the {largest}"
                " examples of a client; use a delta far below 1 / examples, for example"
                f" {0.1 / largest:.1g}"
            )
        facts = {
            "protected": "an example of a client" + " or of the server" * (server is not None),
            "clip": self.clip,
            "noise_added_by": "clients, in each local step",
            "released": f"all messages of every client, and {RELEASE_DESCRIPTION}",
        }
        # A subclass that changes the mechanism draws its noise from the key of its node.
        if sim.clients.here is not None and type(self).applied is ExamplePrivacy.applied:
            account = _create_site_accountant(self, sim, facts)
        else:
            account = self.account(
                build_dp_sgd_accounting_inputs(sim), sim.strategy, sim.rounds, facts
            )
        private = PrivateGradients(float(self.clip), account.noise, has_float64(sim.start.device))
        return replace(sim, objective=replace(sim.objective, private=private), account=account)

    def check(self, sim: Simulation) -> None:
        check_one_gradient_per_step(sim)
        check_per_example_gradients(sim)
        check_no_stopping_on_client_data(sim)


def _create_site_accountant(
    privacy: ExamplePrivacy, sim: Simulation, report_entries: dict[str, Any]
) -> SiteAccount:
    """Create the DP-SGD accountant of a deployment whose sites (remote clients) hold the data.

    Each site reports its noise multiplier later, and epsilon is unknown until then.
    `report_entries` are additional entries of the privacy report.

    Raises:
        ValueError: The server also trains on private examples, which this account does not
            cover.
    """
    batches = build_dp_sgd_accounting_inputs(sim)
    noise = 1.0 if privacy.noise is None else privacy.noise
    if len(batches.rates) > len(sim.clients):
        raise ValueError(
            "the account of the sites does not cover the server's examples; give mixing.public=true"
        )
    rounds = privacy.rounds or sim.rounds
    rounds = min(rounds, sim.strategy.rounds or rounds)
    report_entries = report_entries | {
        "noise_added_by": "each site, in each local step, from a key that only the site knows",
        "released": "all training replies of every site, and the model after every round; row"
        " counts and the scores of evaluate.clients are not counted",
    }
    return SiteAccount(
        cohorts=batches,
        noise=noise if privacy.epsilon is None else inf,
        delta=privacy.delta,
        facts=report_entries,
        budget=privacy.epsilon,
        rates=batches.rates,
        planned=batches.taken,
        calibration=None if privacy.epsilon is None else (privacy.epsilon, rounds),
    )


def check_per_example_gradients(sim: Simulation) -> None:
    """Raise ValueError if the model, loss or data do not allow per-example gradients."""
    objective = sim.objective
    clients = sim.clients
    remedy = "use GroupNorm in place of BatchNorm, or model.buffers=frozen"
    if names := objective.layout.buffers.names:
        raise ValueError(
            f"the model updates buffers such as {names[0]} in its forward pass. Buffers get no"
            f" noise, so they would leak information about a client's examples; {remedy}"
        )
    has_batch_norm = any(
        isinstance(part, BATCH_NORMS) and part.training for part in objective.model.modules()
    )
    _, is_random_in_eval = objective.random
    # Random outputs cannot show whether examples depend on each other.
    if has_batch_norm or not (objective.rowwise or is_random_in_eval):
        raise ValueError(
            f"the model's output for one example depends on other examples of the batch; {remedy}"
        )
    if objective.sequential_reason:
        raise ValueError(
            f"privacy=example needs keyed random numbers, and {objective.sequential_reason}"
        )
    if objective.in_context is not None:
        raise ValueError(
            f"loss={get_loss_name(objective.in_context)} reads more of its client than one"
            " example, which privacy=example does not account for; use a loss of output and target"
            " alone, or privacy=client"
        )
    if not is_mean_over_examples(objective.loss, objective.y):
        rows = _select_diverse_rows(objective.y)
        subject = "that the loss is a mean over examples, as privacy=example assumes"
        run_check_or_skip_on_oom(
            subject, partial(_check_loss_is_per_example, sim, rows), len(rows), least=2
        )
    if clients.sizes.sum() != np.count_nonzero(clients.held_mask):
        raise ValueError(
            "some examples occur several times, in one client or in several, but privacy=example"
            " accounts for one occurrence; use a partition without redundancy"
        )


def _check_loss_is_per_example(sim: Simulation, rows: Tensor, count: int) -> None:
    """Raise ValueError unless the batch loss is a mean or sum of independent per-example losses.

    DP-SGD builds its gradient from per-example losses, so any other loss would silently optimize a
    different objective. A sum only logs a warning. The loss is tested on at most `count` of the
    training examples with the indices `rows`.
    """
    objective = sim.objective
    rows = rows[:: ceil(len(rows) / count)]
    batches = rows.tensor_split(
        ceil(len(rows) / compute_forward_check_batch_limit(sim.evaluate.batch_size))
    )
    targets = objective.y[rows]
    # At the start all outputs may be equal, which would hide weights.
    perturbation = 0.1 * torch.randn(sim.start.shape, generator=torch.Generator().manual_seed(0))
    key = torch.tensor(0, device=targets.device) if any(objective.random) else ()
    failure = "privacy=example needs the loss of single examples, and computing it fails"
    with objective.drawn_from(key), translate_user_errors(failure):
        point = sim.start + perturbation.to(sim.start)
        output = torch.cat(
            [objective.output(point, sim.initial_parts, objective.x[one]) for one in batches]
        )
        batch_loss = objective.loss(output, targets)
        losses = torch.stack([*map(objective.loss, output.split(1), targets.split(1), strict=True)])
    name = get_loss_name(objective.loss)
    tolerance = torch.finfo(losses.dtype).eps ** 0.5 * losses.abs().sum()
    if abs(batch_loss - losses.mean()) <= tolerance / len(losses):
        return
    if not abs(batch_loss - losses.sum()) <= tolerance:
        raise ValueError(
            f"loss={name} of {len(losses)} examples is {batch_loss:.4g}, but the mean of their"
            f" per-example losses is {losses.mean():.4g}: privacy=example needs a loss in which"
            " examples, their weights and ignored targets do not affect one another"
        )
    log.warning(
        "loss=%s sums over the examples of a batch, but privacy=example takes their mean: the"
        " steps are smaller by a factor of the batch size",
        name,
    )


def _select_diverse_rows(targets: Tensor) -> Tensor:
    """Return the indices of a few examples with varied targets, on which a loss can be tested.

    They are evenly spaced rows of `targets` [n, ...], plus the first row with each of up to
    `NUM_PROBE_ROWS` distinct values, so that rare classes occur too.
    """
    values = []
    first_rows = []
    count = 0
    for block in iterate_target_blocks(targets):
        distinct, first = np.unique(block.reshape(-1).cpu().numpy(), return_index=True)
        values.append(distinct)
        first_rows.append(count + first // block.shape[1:].numel())
        count += len(block)
        # The first row of each distinct value so far.
        distinct, first = np.unique(np.concatenate(values), return_index=True)
        values = [distinct]
        first_rows = [np.concatenate(first_rows)[first]]
    value_indices = np.linspace(0, len(first_rows[0]) - 1, NUM_PROBE_ROWS).astype(int)
    rows = np.linspace(0, count - 1, NUM_PROBE_ROWS).astype(int)
    chosen = np.union1d(first_rows[0][value_indices], rows)
    return torch.from_numpy(chosen).to(targets.device)
