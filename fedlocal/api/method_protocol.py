"""Validate a `fedlocal.Method`, and apply the run's optimizer, compression and attacks to it."""

from copy import copy
from dataclasses import replace
from typing import Any, cast

import numpy as np
from torch import Tensor, nn

from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.api.run_checks import check_cohort_size
from fedlocal.data.clients.clients import Clients
from fedlocal.data.lazy.sources import ExampleSet
from fedlocal.methods.batches import PoisonedData
from fedlocal.methods.hooks import HOOKS
from fedlocal.methods.messages import UpdateLink
from fedlocal.methods.method import Method, are_replies_trained_models, overrides_hook
from fedlocal.methods.protocol import OPTIMIZERS, RunProtocol, is_model_poisoning_attack
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.objective.loss_context import takes_context
from fedlocal.rounds.attacks import DataAttack
from fedlocal.rounds.extensions.attack import assign_byzantine_clients, poison_examples
from fedlocal.rounds.extensions.deadline import Deadline
from fedlocal.runtime import Distributed, resolve_runtime
from fedlocal.slots import Compressor, InnerOptimiser, Rate
from fedlocal.slots.compress import Identity
from fedlocal.slots.correction import decay_of
from fedlocal.slots.custom_checks import suggest_fix_for_misnamed_hook
from fedlocal.slots.link_checks import check_compressor_formats
from fedlocal.slots.mixing import WeightedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.sampling import Fixed, PoissonSampling, RoundRobin, UniformSampling
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_types
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.user_code import read_signature

_TRAIN_HOOK_ADVICE = "its train hook takes the local steps; write this there"
_PERSONAL_STATE_ADVICE = (
    "its hooks choose what stays on a client; use keeps_models = True or client.state"
)
_SLOTS_ADVICE = "compose the method from slots (docs/methods/slots.md)"
_UPDATES_ADVICE = (
    "its replies need not be model updates; keep the default broadcast, the default train or"
    " aggregate, and one model for all clients"
)
_SUPPORTED_SAMPLINGS = type(None), UniformSampling, Fixed, RoundRobin, PoissonSampling
# Why each setting cannot apply, and the remedy.
_REASONS = {
    **dict.fromkeys(("correction", "accumulate"), _TRAIN_HOOK_ADVICE),
    "inner": "client.optimizer() has sgd, adam and adamw; create another optimizer in train",
    "precision": "its train hook takes the local steps; use torch.autocast there",
    "model.l2": "its train hook computes the loss; add the term there, or use weight decay",
    "uplink": f"{_UPDATES_ADVICE}, or compress them in train",
    "attack": f"{_UPDATES_ADVICE}, or use attack=label_flip or a backdoor with attack.boost=1",
    "downlink": "its broadcast hook defines the messages; compress them there",
    **dict.fromkeys(("companion", "model.personal", "model.buffers"), _PERSONAL_STATE_ADVICE),
    "sampling": f"use sampling=uniform, fixed, round_robin or poisson, or {_SLOTS_ADVICE}",
    **dict.fromkeys(("deadline", "extensions", "spill"), _SLOTS_ADVICE),
    "diagnostics": "its hooks know its updates; record their values with server.log()",
    **dict.fromkeys(("guard=clip", "guard.factor"), "limit the replies' norms in aggregate"),
    "outer_rate": "its aggregate hook takes the server's step; compute the rate from server.round",
    "period": "its rounds have H batches, or strategy.epochs passes; train may take fewer or more",
    "mixing": (
        "its aggregate hook combines the replies; write the rule there, or give it only to a"
        " baseline, as in +per_strategy.fedavg.mixing=krum"
    ),
    "privacy": (
        "fedlocal cannot bound what its training code reveals, so no epsilon would hold;"
        f" {_SLOTS_ADVICE}"
    ),
    "evaluate.fine_tune_steps": (
        "its train hook takes the local steps; fine-tune there, with keeps_models = True"
    ),
    "loss with a context": "its train hook calls client.loss(output, target); add the term there",
    "runtime=distributed": "its clients run in one process, or on Flower with runtime=flower",
    "runtime.secure_aggregation": (
        "its aggregate hook reads each client's reply, and masks leave the server only their sum;"
        f" {_SLOTS_ADVICE}"
    ),
}


def check_method_subclass(method: Method) -> None:
    """Check that a user's subclass of `Method` is defined correctly.

    Warns of a hook whose name looks mistaken, and of a class attribute `lr`, `period` or `epochs`
    that has no effect.

    Raises:
        ValueError: `__init__` has not set these three attributes, or a hook has a wrong signature.
    """
    name = type(method).__name__
    if missing := [key for key in ("lr", "period", "epochs") if key not in vars(method)]:
        raise ValueError(
            f"{name}.__init__ does not set {missing[0]}; take **settings, and call"
            " super().__init__(**settings)"
        )
    classes = type(method).__mro__
    for kind in classes[: classes.index(Method)]:
        fields = vars(kind).get("__dataclass_fields__", ())
        for key in {"lr", "period", "epochs"} & {*vars(kind)} - {*fields}:
            if vars(kind)[key] != getattr(method, key):
                warn(
                    f"the class attribute {kind.__name__}.{key} has no effect, and the run uses"
                    f" {key}={getattr(method, key)}; pass it to the constructor, or as"
                    f" strategy.{key}",
                    stacklevel=5,
                )
    for hook in HOOKS:
        arguments = [*read_signature(getattr(Method, hook)).parameters]
        try:
            read_signature(getattr(method, hook)).bind(*arguments[1:])
        except TypeError as error:
            raise ValueError(
                f"{type(method).__name__}.{hook} must take ({', '.join(arguments)}): {error}"
            ) from None
    if misnamed := suggest_fix_for_misnamed_hook(type(method), [*HOOKS, "keeps_models"]):
        warn(f"{name} {misnamed}", stacklevel=5)


def check_method_supports_settings(
    method: Method,
    problem: Problem,
    algorithm: Algorithm,
    environment: Environment,
    observation: Observation,
) -> None:
    """Raise ValueError if the run has settings that a user's `Method` would silently ignore.

    A `Method` has its own training code, to which fedlocal cannot add `privacy`, for example. The
    message lists every such setting with its remedy.
    """
    options = problem.options
    steps = algorithm.steps
    guard = environment.guard
    evaluate = observation.evaluate
    attack = environment.attack
    lacks_updates = not (
        are_replies_trained_models(method) and isinstance(problem.model, nn.Module)
    )
    is_used_by_key = dict.fromkeys(algorithm.protocol.refused, True) | {
        "uplink": lacks_updates and algorithm.protocol.uplink != Identity(),
        "privacy": algorithm.privacy is not None,
        "mixing": algorithm.mixing is not None,
        "sampling": type(algorithm.sampling) not in _SUPPORTED_SAMPLINGS,
        "companion": algorithm.companion is not None or "companion" in algorithm.protocol.refused,
        "accumulate": steps.accumulate > 1 and overrides_hook(method, "train"),
        "precision": steps.precision != "full",
        "model.personal": options.personal,
        "model.buffers": options.buffers != "average",
        "model.l2": options.l2,
        "loss with a context": callable(problem.loss) and takes_context(problem.loss),
        "deadline": (environment.deadline or Deadline()).seconds is not None,
        "attack": lacks_updates and is_model_poisoning_attack(attack),
        "extensions": environment.extensions,
        "spill": environment.spill is not None,
        "guard=clip": guard is not None and guard.mode == "clip",
        "guard.factor": guard is not None and guard.factor is not None,
        "runtime=distributed": isinstance(resolve_runtime(environment.runtime), Distributed),
        "diagnostics": observation.diagnostics,
        "evaluate.fine_tune_steps": evaluate is not None and evaluate.fine_tune_steps,
    }
    if keys := [key for key, is_used in is_used_by_key.items() if is_used]:
        others = "".join(f". Nor can {key}: {_REASONS[key]}" for key in keys[1:])
        raise ValueError(
            f"{keys[0]} cannot apply to the fedlocal.Method {type(method).__name__}:"
            f" {_REASONS[keys[0]]}{others}"
        )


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
        protocol = replace(protocol, weights=mean.weights or protocol.weights)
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

    `model` gives the layout of the parameters, and `like` the run's device and dtype. The result is
    None if the run neither compresses updates nor has an attack on them.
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
