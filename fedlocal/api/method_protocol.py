"""Apply the client optimizer, uplink compression, sampling and attacks to a run's strategy."""

from copy import copy
from dataclasses import replace
from typing import Any, cast

import numpy as np
from torch import Tensor, nn

from fedlocal.api.definition import Algorithm, Environment
from fedlocal.api.run_checks import check_cohort_size
from fedlocal.data.clients.clients import Clients
from fedlocal.data.lazy.sources import ExampleSet
from fedlocal.methods.batches import PoisonedData
from fedlocal.methods.messages import UpdateLink
from fedlocal.methods.method import Method, overrides_hook
from fedlocal.methods.protocol import OPTIMIZERS, RunProtocol, is_model_poisoning_attack
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.rounds.attacks import DataAttack
from fedlocal.rounds.extensions.attack import assign_byzantine_clients, poison_examples
from fedlocal.slots import Compressor, InnerOptimiser, Rate
from fedlocal.slots.compress import Identity
from fedlocal.slots.correction import decay_of
from fedlocal.slots.mixing import WeightedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy, check_compressor_formats
from fedlocal.utils.checks import check_types
from fedlocal.utils.run_warnings import warn


def apply_optimizer_and_compressor(
    algorithm: Algorithm, client_optimizer: InnerOptimiser | None, uplink: Compressor | None
) -> Algorithm:
    """Return the algorithm with `client_optimizer` and the compressor `uplink` applied.

    A `Strategy` has these components replaced, and a user's `Method` gets them through
    `algorithm.protocol`; None keeps the default. If a `Method` keeps the default `aggregate` hook,
    a `WeightedMean` in `algorithm.mixing` also moves there, as the clients' weights.

    Raises:
        ValueError: The strategy does not support this optimizer or compressor.
    """
    check_types(uplink=(uplink, Compressor))
    strategy = algorithm.strategy
    optimizer = cast(Any, client_optimizer)
    if client_optimizer is not None and (
        type(client_optimizer) not in OPTIMIZERS or optimizer.buffers == "average"
    ):
        raise ValueError(
            f"inner must be SGD, Momentum, Adam or AdamW of fedlocal.slots.inner, without averaged"
            f" buffers, got {client_optimizer!r:.80}; create another optimizer in a Method's train"
        )
    if isinstance(strategy, Strategy):
        if client_optimizer is None and uplink is None:
            return algorithm
        return replace(
            algorithm, strategy=_replace_optimizer_and_compressor(strategy, optimizer, uplink)
        )
    protocol = RunProtocol(uplink=uplink or Identity())
    if type(mean := algorithm.mixing) is WeightedMean and not overrides_hook(strategy, "aggregate"):
        protocol = replace(protocol, weights=mean.weights)
        algorithm = replace(algorithm, mixing=None)
    if client_optimizer is not None:
        _warn_of_lr_conflict(strategy.lr, optimizer.lr)
        lr_schedule = optimizer.lr if isinstance(optimizer.lr, Rate) else None
        strategy = copy(strategy)
        strategy.lr = _find_base_lr(optimizer.lr) or strategy.lr
        protocol = replace(
            protocol, inner=replace(optimizer, lr=1.0, buffers="reset"), rate=lr_schedule
        )
    return replace(algorithm, strategy=strategy, protocol=protocol)


def complete_method_run_settings(
    algorithm: Algorithm, environment: Environment, clients: Clients
) -> RunProtocol:
    """Return the settings that fedlocal applies around the hooks of a user's `Method`.

    The result is `algorithm.protocol` with the run's gradient clipping, client sampling, client
    availability and attack filled in. These settings are validated as they would be for FedAvg.
    """
    base_protocol = algorithm.protocol
    num_clients = len(clients)
    protocol = replace(
        base_protocol,
        clip_norm=algorithm.steps.clip_norm,
        sampling=algorithm.sampling or base_protocol.sampling,
        availability=environment.availability or base_protocol.availability,
    )
    fedavg = _build_fedavg_for_checks(protocol)
    attack = assign_byzantine_clients(environment.attack, clients, fedavg, algorithm.seed)
    check_cohort_size(fedavg, num_clients, algorithm.participation, attack)
    protocol.availability.check(fedavg, num_clients)
    return replace(protocol, attack=attack)


def create_update_converter(
    protocol: RunProtocol, model: nn.Module, like: Tensor, seed: int
) -> UpdateLink | None:
    """Create the converter between a `Method`'s `state_dict` replies and flat update vectors.

    Args:
        protocol: The run's settings, with the uplink compressor and the attack.
        model: The initial model, which gives the layout of the parameters.
        like: A tensor with the run's device and dtype.
        seed: The run's seed.

    Returns:
        The converter; None if the run neither compresses updates nor has an attack on them.
    """
    if protocol.uplink == Identity() and not is_model_poisoning_attack(protocol.attack):
        return None
    link = UpdateLink.from_model(protocol.uplink, model, like, seed)
    check_compressor_formats(_build_fedavg_for_checks(protocol).bind(link.spec), link.start)
    return link


def apply_data_attack(sim: MethodSimulation) -> MethodSimulation:
    """Return the run with the training examples of its Byzantine clients poisoned.

    A backdoor attack also adds test examples with its trigger, on which its success is measured. A
    run without a data-poisoning attack is returned unchanged.
    """
    attack = sim.protocol.attack
    source = sim.data.source
    if not isinstance(attack, DataAttack):
        return sim
    (x, y), rows = poison_examples(attack, sim.clients, source.x, source.y, sim.seed)
    poison = PoisonedData(attack, replace(source, x=x, y=y), rows)
    sim = replace(sim, data=replace(sim.data, poison=poison))
    test = sim.test and sim.test.source
    if test is None or (triggered := attack.wanted(source.x, test.x, test.y)) is None:
        return sim
    x, y = triggered
    return replace(sim, triggered=ExampleSet(replace(test, x=x, y=y), np.arange(len(x))))


def _build_fedavg_for_checks(protocol: RunProtocol) -> Strategy:
    """Return a FedAvg `Strategy` with the optimizer, compressor, weights and sampling given.

    It is never trained. It lets the checks for strategies validate `protocol`, the settings of a
    run with a user's `Method`.
    """
    return Strategy(
        protocol.inner,
        ConstantPeriod(1),
        uplink=protocol.uplink,
        mixing=WeightedMean(protocol.weights),
        sampling=protocol.sampling,
    )


def _replace_optimizer_and_compressor(
    strategy: Strategy, client_optimizer: Any, uplink: Compressor | None
) -> Strategy:
    """Return the strategy with `client_optimizer` and the update compressor `uplink`.

    None keeps the strategy's component. Warns if `client_optimizer` overrides a learning rate,
    momentum or weight decay that the strategy was given.

    Raises:
        ValueError: The strategy already compresses its updates, or depends on its own optimizer.
    """
    optimizer: Any = strategy.inner
    if uplink is not None and strategy.uplink != Identity():
        raise ValueError(
            f"uplink would replace {strategy.uplink}; give it to the method's function"
        )
    if client_optimizer is not None:
        is_plain = type(optimizer) in OPTIMIZERS and type(strategy.mixing) is WeightedMean
        has_dependents = (
            strategy.companion or strategy.reads_all_data or decay_of(strategy.correction)
        )
        if has_dependents or not is_plain:
            raise ValueError(
                "inner would replace an optimizer on which other parts of this method depend; give"
                " lr, momentum and weight_decay to the method's function"
            )
        _warn_of_lr_conflict(optimizer.lr, client_optimizer.lr)
        for name in ("momentum", "weight_decay"):
            if getattr(optimizer, name, 0) not in (0, getattr(client_optimizer, name, 0)):
                warn(f"inner replaces the method's {name}={getattr(optimizer, name)}", stacklevel=4)
        optimizer = replace(client_optimizer, buffers=optimizer.buffers)
    return replace(strategy, inner=optimizer, uplink=uplink or strategy.uplink)


def _find_base_lr(lr: Any) -> float | None:
    """Return the base learning rate of a schedule, or None if it has none.

    A constant learning rate is returned unchanged.
    """
    while isinstance(lr, Rate):
        lr = getattr(lr, "lr", getattr(lr, "rate", None))
    return lr


def _warn_of_lr_conflict(strategy_lr: Any, optimizer_lr: Any) -> None:
    """Warn if the optimizer's learning rate overrides a non-default one of the strategy."""
    if strategy_lr not in (Method.lr, optimizer_lr, _find_base_lr(optimizer_lr)):
        warn(f"the local steps use inner's lr={optimizer_lr}, not lr={strategy_lr}", stacklevel=4)
