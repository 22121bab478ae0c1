"""Derive runs of plain local steps, for fine-tuning and for training on the server."""

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from fedlocal.data.clients import Clients
from fedlocal.data.clients.batch_sizes import find_smallest_batch_size
from fedlocal.rounds.evaluations.scoring import Examples
from fedlocal.rounds.run_state import NO_CLIENTS
from fedlocal.slots import Strategy
from fedlocal.slots.correction import NoCorrection, decay_of, with_decay
from fedlocal.slots.inner.around import Resized
from fedlocal.slots.period import ConstantPeriod, Period

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation


def derive_single_process_run(sim: Simulation) -> Simulation:
    """Return a copy of the run with a single-process runtime, which waits for no other rank."""
    return replace(sim, runtime=getattr(sim.runtime, "inner", sim.runtime))


def derive_optimizer_only_run(sim: Simulation, period: Period) -> Simulation:
    """Return a copy of the run that takes ordinary optimizer steps, as for fine-tuning.

    Of the strategy it keeps only the client optimizer and weight decay; privacy noise and
    extensions are removed too. `period` gives the number of local steps.
    """
    # Weight decay may be implemented as a correction, but is part of the loss.
    decay = with_decay(decay_of(sim.strategy.correction), NoCorrection())
    strategy = Strategy(inner=sim.strategy.inner, period=period, correction=decay)
    # Stacked runs evaluate in different rounds, so each trains here by itself.
    runtime = getattr(sim.runtime, "alone", sim.runtime)
    # The resulting models are never sent, so these steps need no privacy noise.
    objective = replace(sim.objective, private=None, in_context=None)
    return replace(
        sim,
        objective=objective,
        strategy=strategy,
        runtime=runtime,
        buffers="personal",
        personal_steps=0,
        extensions=(),
        account=None,
        # These steps are no part of a client's sequence of batches.
        batch_order="round",
    )


def derive_personalization_run(sim: Simulation) -> Simulation | None:
    """Return a copy of the run with which clients fine-tune their personalized models.

    It takes ordinary optimizer steps, whose number and learning rate come from the strategy's
    personalization component. The result is None if the strategy asks for no such steps.
    """
    companion = sim.strategy.companion
    if companion is None or companion.tuning_steps == 0:
        return None
    plain = derive_optimizer_only_run(sim, ConstantPeriod(companion.tuning_steps))
    if companion.tuning_lr is not None:
        resized = Resized(plain.strategy.inner, companion.tuning_lr)
        plain = replace(plain, strategy=replace(plain.strategy, inner=resized))
    return plain


def derive_single_client_run(sim: Simulation, examples: Examples, period: Period) -> Simulation:
    """Return a copy of the run in which one client takes ordinary optimizer steps on `examples`.

    It serves server-side training and fine-tuning. `period` gives the number of local steps.
    """
    whole = (np.arange(len(examples.x)),)
    return replace(
        derive_optimizer_only_run(sim, period),
        objective=replace(sim.objective, x=examples.x, y=examples.y, private=None),
        clients=Clients(*examples, (whole,), np.ones(1), sim.clients.pixels),
        batch_size=find_smallest_batch_size(sim.batch_size) or None,
        byzantine=NO_CLIENTS,
    )
