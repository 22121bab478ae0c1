"""Validate a `fedlocal.Method`, and reject settings that its custom training code would ignore."""

from collections.abc import Iterator

from torch import nn

from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.methods.hooks import HOOKS
from fedlocal.methods.method import Method, are_replies_trained_models, overrides_hook
from fedlocal.methods.protocol import is_model_poisoning_attack
from fedlocal.objective.loss_context import takes_context
from fedlocal.rounds.extensions.deadline import Deadline
from fedlocal.runtime import Distributed, resolve_runtime
from fedlocal.slots.compress import Identity
from fedlocal.slots.custom_checks import suggest_fix_for_misnamed_hook
from fedlocal.slots.sampling import Fixed, PoissonSampling, RoundRobin, UniformSampling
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
        _check_hook_signature(method, hook)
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
    if keys := [*_list_unsupported_settings(method, problem, algorithm, environment, observation)]:
        others = "".join(f". Nor can {key}: {_REASONS[key]}" for key in keys[1:])
        raise ValueError(
            f"{keys[0]} cannot apply to the fedlocal.Method {type(method).__name__}:"
            f" {_REASONS[keys[0]]}{others}"
        )


def _check_hook_signature(method: Method, hook: str) -> None:
    """Raise ValueError if a hook does not accept the arguments that `Method` declares for it."""
    arguments = [*read_signature(getattr(Method, hook)).parameters]
    try:
        read_signature(getattr(method, hook)).bind(*arguments[1:])
    except TypeError as error:
        raise ValueError(
            f"{type(method).__name__}.{hook} must take ({', '.join(arguments)}): {error}"
        ) from None


def _list_unsupported_settings(
    method: Method,
    problem: Problem,
    algorithm: Algorithm,
    environment: Environment,
    observation: Observation,
) -> Iterator[str]:
    """Yield the name of each setting that the run uses and the method does not support."""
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
    return (key for key, is_used in is_used_by_key.items() if is_used)
