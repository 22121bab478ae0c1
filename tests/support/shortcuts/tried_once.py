"""Cache of the trials that every run makes before its first round, for the tests' own models.

A run tries its model, its loss and padding first, which takes longer than ten rounds of a tiny
problem. Models with the attribute `tried_once`, which are those of
`tests/support/problems/least_squares.py` and `tests/support/problems/ragged.py`,
`fedlocal.models.mlp` and the convex ones, are tried once per process and kind of data. All other
models are tried in every run, those of `tests/usercode` above all.
"""

from collections.abc import Callable, Hashable
from functools import wraps
from typing import Any

from torch import nn

from fedlocal import models
from fedlocal.models import simple
from fedlocal.objective import construction
from fedlocal.objective.objective import Objective
from fedlocal.objective.steps.batch_reader import TrimmedGradient
from fedlocal.rounds import simulation
from fedlocal.rounds.client.client import Client
from fedlocal.runtime import execution_plan
from fedlocal.vectors.trees import leaves


def try_once() -> None:
    """Keep the outcomes of successful trials of known models."""
    for owner, name, key in (
        (construction, "detect_training_side_effects", _of_traits),
        (
            construction,
            "is_output_batch_independent",
            lambda model, inputs: (_model(model), inputs.shape[1:]),
        ),
        (
            construction,
            "check_gradient_matches_backward",
            lambda objective, *_: _objective(objective),
        ),
        (simulation, "padding_is_exact", _of_padding),
        (execution_plan, "find_batching_obstacle", _of_vmap),
    ):
        setattr(owner, name, _once(getattr(owner, name), key))
    simple.FlatLinear.tried_once = True  # type: ignore[attr-defined]
    # Where a configuration finds it; its own module keeps the function and its example.
    models.mlp = _known(models.mlp)


def _known(make: Callable[..., nn.Module]) -> Callable[..., nn.Module]:
    @wraps(make)
    def made(*given: Any, **named: Any) -> nn.Module:
        model = make(*given, **named)
        model.tried_once = True  # type: ignore[assignment]
        return model

    return made


def _once(trial: Callable[..., Any], key: Callable[..., Any]) -> Callable[..., Any]:
    kept = dict[Hashable, Any]()

    @wraps(trial)
    def outcome(*given: Any) -> Any:
        about = key(*given)
        if None in about:
            return trial(*given)
        if about not in kept:
            kept[about] = trial(*given)
        return kept[about]

    return outcome


def _model(model: nn.Module) -> Hashable:
    """Return the layout of a known model's parameters; None for another."""
    if not getattr(model, "tried_once", False):
        return None
    named = model.named_parameters()
    return tuple((name, p.shape, p.dtype, p.device, p.requires_grad) for name, p in named)


def _objective(objective: Objective) -> tuple[Hashable, ...]:
    options = objective.l2, objective.clip_norm, objective.precision
    return _model(objective.model), objective.loss, objective.layout, options


def _of_traits(
    model: Any, loss: Any, clients: Any, batch_size: Any, _: Any, buffers: Any, task: Any, *__: Any
) -> Any:
    if task is not None:
        return (None,)
    widths = clients.widths(batch_size)[clients.present].tolist()
    return _model(model), loss, min(widths, default=0), max(widths, default=0), buffers


def _of_padding(objective: Objective, x: Any, own: Any, widths: Any, _: Any) -> Any:
    return *_objective(objective), len(objective.y), tuple(widths)


def _of_vmap(client: Any, states: Any, broadcast: Any, work: Any) -> tuple[Hashable, ...]:
    if not isinstance(client, Client) or isinstance(client.gradients.step, TrimmedGradient):
        # Clients of several runs, or a language model.
        return (None,)
    strategy = client.strategy
    kinds = tuple(type(part) for part in vars(strategy).values())
    shapes = tuple((t.dtype, t.dim()) for t in leaves((states, broadcast, work)))
    return *_objective(client.gradients.step.__self__), kinds, shapes, len(broadcast.model)
