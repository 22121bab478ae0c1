"""Check a `fedlocal.Method`, and refuse the settings that cannot apply to its own training code."""

import warnings
from collections.abc import Iterator
from inspect import signature

from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.methods.hooks import HOOKS
from fedlocal.methods.method import Method
from fedlocal.objective.context_argument import takes_context
from fedlocal.rounds.extensions.availability import Availability
from fedlocal.rounds.extensions.deadline import Deadline
from fedlocal.runtime import Distributed, runtime_of
from fedlocal.slots.custom_checks import find_misnamed_hook
from fedlocal.slots.sampling import UniformSampling

_IN_TRAIN = "its train hook takes the local steps; write this there"
_OF_MESSAGES = "its hooks define the messages; compress them in broadcast and train"
_OF_PERSONAL = "its hooks choose what stays on a client; use keeps_models = True or client.state"
_OF_UPDATES = "its replies need not be model updates"
_OF_SLOTS = "that needs a method composed of slots"
# Why each setting cannot apply.
_REASONS = {
    **dict.fromkeys(("inner", "correction", "clip_norm", "accumulate", "precision"), _IN_TRAIN),
    "model.l2": _IN_TRAIN,
    **dict.fromkeys(("uplink", "downlink"), _OF_MESSAGES),
    **dict.fromkeys(("companion", "model.personal", "model.buffers"), _OF_PERSONAL),
    **dict.fromkeys(("sampling", "availability", "deadline", "extensions", "spill"), _OF_SLOTS),
    **dict.fromkeys(("attack", "diagnostics"), _OF_UPDATES),
    **dict.fromkeys(("guard=clip", "guard.factor"), f"{_OF_UPDATES}, so they have no known norm"),
    "rate": "its train hook creates the optimizer; compute the learning rate from client.round",
    "outer_rate": "its aggregate hook takes the server's step; compute the rate from server.round",
    "period": "its rounds have H batches, or strategy.epochs passes; train may take fewer or more",
    "mixing": "its aggregate hook combines the replies",
    "privacy": "fedlocal cannot bound what its training code reveals, so no epsilon would hold",
    "evaluate.fine_tune_steps": (
        "its train hook takes the local steps; fine-tune there, with keeps_models = True"
    ),
    "loss with a context": "its train hook calls client.loss(output, target); add the term there",
    "runtime=distributed": "its clients run in one process, or on Flower with runtime=flower",
    "runtime.secure_aggregation": (
        "its aggregate hook reads each client's reply, and masks leave the server only their sum"
    ),
}


def refuse_setting(method: Method, key: str) -> ValueError:
    """Return the error for a setting of `_REASONS`."""
    name = type(method).__name__
    return ValueError(f"{key} cannot apply to the fedlocal.Method {name}: {_REASONS[key]}")


def check_method(method: Method) -> None:
    """Raise ValueError for missing settings or a wrong signature; warn of a misnamed hook."""
    name = type(method).__name__
    if missing := [key for key in ("lr", "period", "epochs") if key not in vars(method)]:
        raise ValueError(
            f"{name}.__init__ does not set {missing[0]}; take **settings, and call"
            " super().__init__(**settings)"
        )
    for kind in type(method).__mro__[: type(method).__mro__.index(Method)]:
        for key in {"lr", "period", "epochs"} & {*vars(kind)} - {*_list_fields(kind)}:
            if vars(kind)[key] != getattr(method, key):
                warnings.warn(
                    f"the class attribute {kind.__name__}.{key} has no effect, and the run uses"
                    f" {key}={getattr(method, key)}; pass it to the constructor, or as"
                    f" strategy.{key}",
                    stacklevel=5,
                )
    for hook in HOOKS:
        _check_signature(method, hook)
    if misnamed := find_misnamed_hook(type(method), [*HOOKS, "keeps_models"]):
        warnings.warn(f"{name} {misnamed}", stacklevel=5)


def check_settings_apply(
    method: Method, *groups: *tuple[Problem, Algorithm, Environment, Observation]
) -> None:
    """Raise ValueError for the first setting that the method's hooks would ignore."""
    for key in _list_given_settings(*groups):
        raise refuse_setting(method, key)


def _check_signature(method: Method, hook: str) -> None:
    arguments = [*signature(getattr(Method, hook)).parameters]
    try:
        signature(getattr(method, hook)).bind(*arguments[1:])
    except TypeError as error:
        raise ValueError(
            f"{type(method).__name__}.{hook} must take ({', '.join(arguments)}): {error}"
        ) from None


def _list_fields(kind: type) -> list[str]:
    return [*vars(kind).get("__dataclass_fields__", ())]


def _list_given_settings(
    problem: Problem, algorithm: Algorithm, environment: Environment, observation: Observation
) -> Iterator[str]:
    options, steps, guard = problem.options, algorithm.steps, environment.guard
    evaluate, attack = observation.evaluate, environment.attack
    given = {
        "privacy": algorithm.privacy is not None,
        "mixing": algorithm.mixing is not None,
        "sampling": algorithm.sampling not in (None, UniformSampling()),
        "companion": algorithm.companion is not None,
        "clip_norm": steps.clip_norm is not None,
        "accumulate": steps.accumulate > 1,
        "precision": steps.precision != "full",
        "model.personal": options.personal,
        "model.buffers": options.buffers != "average",
        "model.l2": options.l2,
        "loss with a context": callable(problem.loss) and takes_context(problem.loss),
        "availability": environment.availability not in (None, Availability()),
        "deadline": (environment.deadline or Deadline()).seconds is not None,
        "attack": attack is not None,
        "extensions": environment.extensions,
        "spill": environment.spill is not None,
        "guard=clip": guard is not None and guard.mode == "clip",
        "guard.factor": guard is not None and guard.factor is not None,
        "runtime=distributed": isinstance(runtime_of(environment.runtime), Distributed),
        "diagnostics": observation.diagnostics,
        "evaluate.fine_tune_steps": evaluate is not None and evaluate.fine_tune_steps,
    }
    return (key for key, is_given in given.items() if is_given)
