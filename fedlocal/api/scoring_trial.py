"""Infer from trial batches how metrics read a model's outputs."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from math import prod

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.api.run_data import RunData
from fedlocal.data.lazy.sources import Source
from fedlocal.objective import Loss
from fedlocal.objective.checks.dry_run import (
    TRIAL_SEED,
    compute_forward_check_batch_limit,
    run_check_or_skip_on_oom,
    suppress_errors_except_oom,
)
from fedlocal.objective.checks.set_sample import select_batch_indices, trim_trailing_padding
from fedlocal.objective.network.forward import Task, take_scalar_loss
from fedlocal.objective.network.model import copy_model_sharing_frozen
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.objective.scoring.decision import Decision, Scoring
from fedlocal.objective.scoring.evidence import (
    ScoringEvidence,
    compute_perturbed_outputs,
    has_integer_values,
    is_in_unit_range,
)
from fedlocal.objective.scoring.inference import infer_scoring
from fedlocal.objective.steps.batch_reader import Trimming
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import use_global_seed

log = get_logger(__name__)

# Target values that are read of each set.
_MAX_TARGET_VALUES = 1 << 20
# Batches that are read of each set if only a batch shows its targets.
_SAMPLED_BATCHES = 4


@dataclass(frozen=True, eq=False)
class ScoringDryRun:
    """A dry run of the model that infers how metrics should interpret outputs and targets.

    It finds out, for example, whether the task is classification and whether outputs are logits.

    Attributes:
        model: The initial model, which is not changed.
        loss: The run's loss, as evaluations call it.
        task: Calls the model on a batch; None if batches are (x, y) tensors for `model(x)`.
        sources: The datasets on the run's device, by name; "clients" is the training set.
        data: The run's datasets and batch sizes before the move to the device.
        trimming: Cuts trailing padding off batches of sequences; None if the run keeps the padding.
    """

    model: nn.Module
    loss: Loss
    task: Task | None
    sources: Mapping[str, Source]
    data: RunData
    trimming: Trimming | None = None

    @torch.no_grad()
    def decide(self, stated: Scoring | None) -> Decision:
        """Complete the user's scoring settings by inference, and warn of conflicting evidence.

        Raises:
            ValueError: The user's settings do not fit the model's output.
        """
        stated = stated or Scoring()
        if self.loss is take_scalar_loss:
            if stated != Scoring():
                log.warning("scoring has no effect, because forward returns only the loss")
            return Decision()
        return run_check_or_skip_on_oom(
            "of what outputs and targets mean; state it with scoring=",
            partial(self._infer_decision, stated),
            size=2,
            least=min(2, self.data.batch_size or 2, self.data.evaluate.batch_size),
            fallback=Decision(stated, is_open=True),
        )

    def _infer_decision(self, user_scoring: Scoring, size: int) -> Decision:
        """Infer the scoring under a fixed seed, from trial batches of `size` examples."""
        device = self.sources["clients"].y.device
        with (
            use_global_seed(TRIAL_SEED),
            use_seeded_global_generators(torch.tensor(TRIAL_SEED, device="cpu"), device),
        ):
            if (evidence := self._collect_evidence(size)) is None:
                return Decision(user_scoring, is_open=True)
            decision = infer_scoring(user_scoring, evidence)
        # Placeholders for the examples of other machines would raise false alarms.
        if not self._select_local_rows():
            return replace(decision, conflicts=())
        for conflict in decision.conflicts:
            log.warning("%s", conflict)
        return decision

    def _collect_evidence(self, min_size: int) -> ScoringEvidence | None:
        """Return trial outputs and targets; None if the model fails or only hooks can call it."""
        if self.task is not None and self.task.output is None:
            return None
        model = copy_model_sharing_frozen(self.model).eval()
        start = int(self._select_local_rows().get("clients", [0])[0])
        # A model or a collate function may refuse a batch that is smaller than the run's.
        batch_size = self.data.batch_size or self.data.evaluate.batch_size
        bounded_size = min(
            batch_size, compute_forward_check_batch_limit(self.data.evaluate.batch_size)
        )
        for size in dict.fromkeys((min_size, bounded_size, batch_size)):
            if (pair := self._run_batch(model, "clients", start, size)) is not None:
                break
        else:
            return None
        output, targets = pair

        def compute_output() -> Tensor:
            new_output, _ = self._run_batch(model, "clients", start, size) or pair
            return new_output

        return ScoringEvidence(
            output=output.clone(),
            targets=targets,
            loss=self.loss,
            compute_perturbed=lambda: compute_perturbed_outputs(model, compute_output),
            read_targets=lambda: self._read_targets(model, size) or [targets],
        )

    def _run_batch(
        self, model: nn.Module, name: str, start: int, size: int
    ) -> tuple[Tensor, Tensor] | None:
        """Return the output and the targets of a batch; None if they cannot be computed."""
        source = self.sources[name]
        # The other trials and the rounds report the errors of user code.
        with suppress_errors_except_oom():
            batch = source.read(select_batch_indices(source, size, start))
            if self.trimming is not None:
                batch = trim_trailing_padding(self.trimming, *batch)
            return (self.task or Task()).compute_tensors(model, batch)
        return None

    def _select_local_rows(self) -> dict[str, IntArray | range]:
        """Return the rows of each set that are on this machine."""
        rows: dict[str, IntArray | range] = {
            name: range(len(source.y)) for name, source in self.sources.items()
        }
        clients = self.data.clients
        if clients.here is not None:
            no_rows = np.zeros(0, np.int64)
            rows["clients"] = np.concatenate([no_rows, *map(clients.examples, clients.here)])
            if "client_test" in rows and (held_out := self.data.client_test) is not None:
                rows["client_test"] = np.concatenate(
                    [no_rows, *(held_out.rows[k] for k in clients.here)]
                )
        return {name: set_rows for name, set_rows in rows.items() if len(set_rows)}

    def _read_targets(self, model: nn.Module, size: int) -> list[Tensor]:
        """Return targets from all sets, without training labels that are smoothed or mixed."""
        samples = {
            name: self._sample_targets(model, size, name, rows)
            for name, rows in self._select_local_rows().items()
        }
        training = samples.pop("clients", [])
        if self.task is not None and not self.task.has_labels:
            training.append(self.task.targets)
        held_out = [targets for batches in samples.values() for targets in batches]
        is_fractional = not all(map(has_integer_values, training))
        is_soft = is_fractional and all(map(is_in_unit_range, training))
        if is_soft and all(map(has_integer_values, held_out)) and any(y.any() for y in held_out):
            return held_out
        return training + held_out

    def _sample_targets(
        self, model: nn.Module, size: int, name: str, rows: IntArray | range
    ) -> list[Tensor]:
        """Return batches of targets from evenly spaced `rows` of the dataset `name`."""
        y = self.sources[name].y
        if self.task is None or self.task.has_labels:
            count = max(2, _MAX_TARGET_VALUES // max(1, prod(y.shape[1:])))
            return [y[torch.from_numpy(_select_spaced_rows(rows, count)).to(y.device)].clone()]
        starts = _select_spaced_rows(rows, _SAMPLED_BATCHES).tolist()
        pairs = (self._run_batch(model, name, start, size) for start in starts)
        return [targets for _, targets in filter(None, pairs)]


def _select_spaced_rows(rows: IntArray | range, count: int) -> IntArray:
    """Return at most `count` evenly spaced entries of `rows`; a `range` must start at 0."""
    positions = np.linspace(0, len(rows), min(count, len(rows)), endpoint=False).astype(np.int64)
    return positions if isinstance(rows, range) else rows[positions]
