"""Report where a run trains a model differently than a plain PyTorch loop would."""

from collections.abc import Callable

from torch import nn

from fedlocal.methods.method import Method, overrides_hook
from fedlocal.objective.layout import BATCH_NORMS
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.record.mentions import find_mentioned_names
from fedlocal.slots.component import walk_fields
from fedlocal.slots.correction.penalties import decay_of
from fedlocal.utils.run_warnings import get_logger, refuse_deviation, warn

log = get_logger(__name__)

# The hooks of a Lightning module that decide its training, and what takes their place.
_LIGHTNING_HOOKS = {
    "training_step": "the run's loss and forward define the loss",
    "configure_optimizers": "the method chooses the optimizer",
}


def check_parameter_writes(sim: Simulation) -> None:
    """Refuse a `forward` that modifies a parameter, if the run would discard that change."""
    names = sim.objective.writes.parameters
    strategy = sim.strategy
    if names and (sim.objective.private or strategy.sends_gradients or strategy.companion):
        refuse_deviation(
            "model_state",
            f"forward writes to the parameter {names[0]}, but such writes are lost with"
            " privacy=example, personalized models and methods that send gradients;"
            " compute a new tensor instead, for example with torch.nn.utils.parametrize",
        )


def warn_of_decay_without_grad(sim: Simulation) -> None:
    """Warn if weight decay shrinks a parameter that gets no gradient."""
    names = sim.objective.writes.unused
    # A loss with a context may read layers that the output does not depend on.
    if not names or sim.objective.in_context is not None:
        return
    decays = (getattr(part, "weight_decay", 0) for part in walk_fields(sim.strategy.inner))
    if any(decays) or decay_of(sim.strategy.correction):
        warn(
            f"the parameter {names[0]} got no gradient on a trial batch. Weight decay shrinks it"
            " in every step, whereas torch's optimizers skip such a parameter; freeze it if the"
            " model never uses it",
            stacklevel=2,
        )


def warn_of_lost_eval_mode(user_model: object, get_training_model: Callable[[], nn.Module]) -> None:
    """Warn if training switches a BatchNorm layer that the user put in eval mode to train mode.

    Args:
        user_model: The model as the user passed it.
        get_training_model: Returns the run's model in train mode; called only if needed.
    """
    layers = (
        user_model.named_modules()
        if isinstance(user_model, nn.Module) and user_model.training
        else ()
    )
    eval_names = {name for name, one in layers if isinstance(one, BATCH_NORMS) and not one.training}
    trained = get_training_model().named_modules() if eval_names else ()
    if name := next((name for name, one in trained if name in eval_names and one.training), ""):
        warn(
            f"the layer {name} is in eval mode, but local steps call model.train(). To keep its"
            " statistics, give buffers='frozen' or override train(); else call model.train() first",
            stacklevel=2,
        )


def warn_of_ignored_lightning_hooks(model: object, forward: object, strategy: object) -> None:
    """Warn if the model has PyTorch Lightning hooks that the run will not call.

    The hooks are `training_step` and `configure_optimizers`. A hook counts as called if its name
    occurs in the source of the user's `forward` function, or of a `Method` with its own `train`.
    """
    classes = [kind for kind in type(model).__mro__ if kind.__name__ != "LightningModule"]
    hooks = [name for name in _LIGHTNING_HOOKS if any(name in vars(kind) for kind in classes)]
    if not hooks:
        return
    used = find_mentioned_names(forward) | {getattr(forward, "__name__", "")}
    if isinstance(strategy, Method) and overrides_hook(strategy, "train"):
        mentions = find_mentioned_names(type(strategy))
        # Without any mention, the source is unknown.
        used |= {*hooks} if "fit" in mentions or not mentions else mentions
    if ignored := [name for name in hooks if name not in used]:
        log.warning(
            "the run does not call the model's %s: %s. To train with Lightning, call its Trainer in"
            " a fedlocal.Method; see docs/methods/training-code.md",
            " and ".join(ignored),
            "; ".join(_LIGHTNING_HOOKS[name] for name in ignored),
        )
