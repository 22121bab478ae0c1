"""The conditions under which a fault of an earlier release may have affected a stored run."""

from dataclasses import dataclass
from math import isfinite

import numpy as np
from torch import Tensor, nn

from fedlocal._compat.later_fields import list_fields_ignored_in_0_6
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.module_structure import list_torch_hooks
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.quantized import find_8_bit_states
from fedlocal.objective.network.writes import get_mutation_record
from fedlocal.objective.objective import Loss
from fedlocal.objective.steps.target_weights import is_mean_over_tokens
from fedlocal.rounds.evaluations.batched_metrics import is_token_nll_loss
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.run_state import ServerState
from fedlocal.slots.sampling import Importance
from fedlocal.utils.user_code import get_top_level_package

# The packages that define the layers of the built-in models.
_MODEL_PACKAGES = ("fedlocal", "timm", "torch", "torchvision", "transformers")


@dataclass(frozen=True)
class StoredRun:
    """A run that continues a checkpoint, or that starts in a stored sweep.

    Attributes:
        sim: The run as it was built today.
        progress: The progress in its checkpoint, or its initial progress.
        release: The major and minor version that wrote the checkpoint or began the sweep, if any.
    """

    sim: AnySimulation
    progress: Progress
    release: tuple[int, ...] | None

    @property
    def completed_rounds(self) -> int:
        return self.progress.state.round_index

    @property
    def next_round(self) -> int:
        return self.completed_rounds + 1

    @property
    def task(self) -> Task | None:
        sim = self.sim
        return sim.data.task if isinstance(sim, MethodSimulation) else sim.objective.task

    @property
    def loss(self) -> Loss:
        return self.sim.loss if isinstance(self.sim, MethodSimulation) else self.sim.objective.loss


def has_started(run: StoredRun) -> bool:
    """Return whether the run has completed a round."""
    return run.completed_rounds > 0


def has_not_started(run: StoredRun) -> bool:
    """Return whether the run has completed no round."""
    return run.completed_rounds == 0


def is_midway(run: StoredRun) -> bool:
    """Return whether the run has both completed and remaining rounds."""
    return 0 < run.completed_rounds < run.sim.rounds


def has_task(run: StoredRun) -> bool:
    """Return whether the model is called on batches of any structure."""
    return run.task is not None


def has_plain_batches(run: StoredRun) -> bool:
    """Return whether the model is called on the inputs of plain (x, y) pairs."""
    return run.task is None


def meets_faults_of_0_6(run: StoredRun) -> bool:
    """Return whether the run uses 16 bits, or a kind of custom code that 0.6 handled wrongly."""
    sim = run.sim
    if isinstance(sim, MethodSimulation):
        return run.completed_rounds < sim.rounds and _method_meets_faults_of_0_6(sim)
    state = run.progress.state
    keeps_fields = run.release == (0, 5) or "legacy fields" in state.extensions
    if not keeps_fields and list_fields_ignored_in_0_6((sim.strategy, sim.objective.augment)):
        return True
    has_one_model = has_plain_batches(run) and isinstance(state.server, ServerState)
    return has_one_model and can_trigger_legacy_bugs(sim.objective.model)


def _method_meets_faults_of_0_6(sim: MethodSimulation) -> bool:
    if overrides_hook(sim.method, "setup_client", "setup_server", "train", "aggregate"):
        return True
    if _is_batching_changed_by_0_7(sim) or list_fields_ignored_in_0_6(sim.data.augment):
        return True
    return can_trigger_legacy_bugs(sim.create_model(0) if sim.model is None else sim.model)


def _is_batching_changed_by_0_7(sim: MethodSimulation) -> bool:
    """Return whether bug fixes of version 0.7 change the batches of a `fedlocal.Method`'s run.

    Before 0.7, an epoch ignored `drop_last=True`, and evaluations cut a set into batches even if
    the model's outputs depend on their batch.
    """
    epochs = sim.clients.sizes / sim.data.widths
    if sim.method.epochs is not None and (sim.clients.epochs(sim.data.batch_size) != epochs).any():
        return True
    roles = ["clients", *(role for role in ("test", "validation") if getattr(sim, role))]
    has_loaders = all(role in sim.origin.lazy and sim.origin.lazy[role].loaders for role in roles)
    return not (sim.data.task.is_rowwise or has_loaders)


def can_trigger_legacy_bugs(model: nn.Module) -> bool:
    """Return whether versions before 0.7 may have trained or scored a model wrongly.

    This concerns models with custom layers or hooks, with 16-bit parameters, or with state changes
    that those versions missed, such as a forward pass that writes to parameters.
    """
    writes = get_mutation_record(model)
    if writes.late_buffers or writes.parameters or writes.sequential_reason:
        return True
    has_16_bits = any(
        param.is_floating_point() and param.itemsize < 4 for param in model.parameters()
    )
    return has_16_bits or any(map(_has_custom_code, model.modules()))


def _has_custom_code(layer: nn.Module) -> bool:
    """Return whether a layer runs user code: a custom class, a replaced `forward` or a hook.

    Classes from the packages of the built-in models, such as torch and transformers, do not count.
    Neither do hooks and `forward` functions that fedlocal has added.
    """
    if get_top_level_package(type(layer).__module__) not in _MODEL_PACKAGES:
        return True
    added = list_torch_hooks(layer)
    if "forward" in vars(layer):
        added.append(layer.forward)
    return any(get_top_level_package(getattr(one, "__module__", "")) != "fedlocal" for one in added)


def draws_in_plain_evaluations(run: StoredRun) -> bool:
    """Return whether a strategy's model draws random numbers when it scores plain batches."""
    if isinstance(run.sim, MethodSimulation):
        return False
    return has_plain_batches(run) and run.sim.objective.random.in_eval


def has_random_outputs_that_mix_examples(run: StoredRun) -> bool:
    """Return whether the outputs for a batch of any structure are random, and depend on it."""
    return run.task is not None and run.task.is_random and not run.task.is_rowwise


def has_custom_scores_of_sequences(run: StoredRun) -> bool:
    """Return whether a custom metric or loss scores targets that may differ in shape."""
    targets = _get_sequence_targets(run)
    # Only sequences of targets that are not known in advance can differ in shape.
    if run.task is None or targets is None or run.task.has_labels:
        return False
    return not is_mean_over_tokens(run.loss, targets) or bool(run.sim.metrics.metrics)


def has_perplexity_of_personal_models(run: StoredRun) -> bool:
    """Return whether clients keep their own language models, or parts of them, between rounds."""
    targets = _get_sequence_targets(run)
    if targets is None:
        return False
    sim = run.sim
    keeps_models = sim.keeps_models if isinstance(sim, MethodSimulation) else sim.has_personal
    return keeps_models and is_token_nll_loss(run.loss, targets)


def _get_sequence_targets(run: StoredRun) -> Tensor | None:
    targets = None if run.task is None else run.task.targets
    return targets if targets is not None and targets.dim() >= 2 else None


def has_8_bit_layers(run: StoredRun) -> bool:
    """Return whether a strategy's model has layers that are quantized to 8 bits."""
    if isinstance(run.sim, MethodSimulation):
        return False
    return bool(find_8_bit_states(run.sim.objective.model))


def samples_by_zero_updates(run: StoredRun) -> bool:
    """Return whether importance sampling has stored a norm of zero for a client's last update."""
    if isinstance(run.sim, MethodSimulation):
        return False
    is_by_importance = isinstance(run.sim.strategy.sampling, Importance)
    return is_by_importance and bool(np.any(run.progress.state.sampling == 0))


def may_pass_over_epoch_loader(run: StoredRun) -> bool:
    """Return whether a `Method`'s own hooks may read `client.loader()` in the order of epochs."""
    if not isinstance(run.sim, MethodSimulation) or run.sim.batch_order != "epoch":
        return False
    return overrides_hook(run.sim.method, "setup_client", "train")


def has_wrong_best_round(run: StoredRun) -> bool:
    """Return whether a `Method`'s best round does not have the best value in its history.

    This happens if the metric was minimized and is now maximized, or the reverse.
    """
    sim = run.sim
    best = run.progress.best
    if not isinstance(sim, MethodSimulation) or sim.keep_best is None or best is None:
        return False
    column, mode = sim.keep_best
    values = [
        x for row in run.progress.history if (x := row.get(column)) is not None and isfinite(x)
    ]
    select_best = max if mode == "max" else min
    return bool(values) and best.value != select_best(values)
