"""Train the clients of several runs of a sweep as one batch."""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective import Objective
from fedlocal.objective.gradients import Batch, Gradients, LocalParts
from fedlocal.rounds.client.client import Client
from fedlocal.rounds.client.monitors import TraceStatus
from fedlocal.rounds.interfaces import CohortWork, Runner
from fedlocal.rounds.run_state import Broadcast, ClientState, LocalState, PaddedWork, Upload
from fedlocal.runtime.groups import NotBatchable
from fedlocal.runtime.stacked.batched_runtime import (
    BatchedRunner,
    CohortTrainingRequest,
    FieldPath,
    replace_hyperparameters,
)
from fedlocal.runtime.tracing.trace import build_shape_key
from fedlocal.runtime.vmapped import VmappedRunner
from fedlocal.utils.run_warnings import LOG_CATEGORY, collect_warnings, get_logger
from fedlocal.vectors.trees import Tree, concatenate, take

log = get_logger(__name__)

TrainingResult = tuple[ClientState, Upload]
# None where the run must train by itself.
Outcome = TrainingResult | Exception | None
# Settings, by name, that must be equal for runs to share a batch.
GroupKey = tuple[tuple[str, Hashable], ...]
_UNSTACKED = "run one by one, slower but with the same results"


@dataclass
class SweepBatcher:
    """Trains the clients of compatible runs of a sweep together, in one vmap batch.

    Attributes:
        runners: Cached runner for each combination of settings; None if its runs cannot be batched.
        objectives: One run's model, loss and examples for each distinct dataset.
        dataset_indices: Index of each run's dataset among these objectives.
        logged_keys: Messages and groupings already reported, which are not logged again.
        unstacked_names: Names of the runs that must train separately, by reason. They are logged
            and cleared at the end of each `train` call.
    """

    runners: dict[Hashable, VmappedRunner | None] = field(default_factory=dict)
    objectives: list[Objective] = field(default_factory=list)
    dataset_indices: dict[BatchedRunner, int] = field(default_factory=dict)
    logged_keys: set[Hashable] = field(default_factory=set)
    unstacked_names: dict[str, list[str]] = field(default_factory=dict)

    def train(self, trainings: list[CohortTrainingRequest]) -> list[Outcome]:
        """Train compatible cohorts together, and return one outcome per request.

        An outcome is (states, uploads), an exception, or None if the run must train by itself.
        """
        groups: dict[GroupKey, list[int]] = {}
        for index, training in enumerate(trainings):
            one = take((training.states, training.broadcast, training.work.noise), 0)
            key = (
                *training.runner.group_key.items(),
                ("the layout of client states", build_shape_key(one)),
                ("correction.reads_all_data", bool(training.work.full_batch)),
                ("the tracing of steps", training.runner.status.reason),
                ("augment", bool(training.work.draws)),
                ("the examples or frozen parameters", self._find_dataset_index(training)),
            )
            groups.setdefault(key, []).append(index)
        outcomes: list[Outcome] = [None] * len(trainings)
        for key, rows in groups.items():
            members = [trainings[row] for row in rows]
            self._log_group_differences(key, groups.keys() - {key}, members)
            with collect_warnings() as collected:
                trained = self._train_group(key, members)
            for row, outcome in zip(rows, trained, strict=True):
                trainings[row].runner.warning_log.extend(collected.messages)
                outcomes[row] = outcome
        for reason, names in self.unstacked_names.items():
            log.warning("%s: jobs %s: %s", _UNSTACKED, ", ".join(names), reason)
        self.unstacked_names.clear()
        return outcomes

    def _train_group(
        self, key: GroupKey, trainings: list[CohortTrainingRequest]
    ) -> Sequence[Outcome]:
        """Train the cohorts with one batching key together; see `train` for the outcomes."""
        unstacked = [None] * len(trainings)
        if len(trainings) == 1:
            return unstacked
        members = [training.runner for training in trainings]
        per_run = [member.fields.varying for member in members]
        paths = tuple(path for path in per_run[0] if len({values[path] for values in per_run}) > 1)
        # A batch that loses runs keeps its runner, if the others have these numbers in common.
        common = tuple((path, value) for path, value in per_run[0].items() if path not in paths)
        runner_key = key, paths, common
        if runner_key not in self.runners:
            longest = max((member.run_size for member in members), key=lambda ahead: ahead.steps)
            ahead = longest._replace(clients=sum(member.run_size.clients for member in members))
            runtime = members[0].runtime
            client = MultiRunClient(members[0].client, paths)
            self.runners[runner_key] = VmappedRunner(
                runtime.alone, client, ahead, TraceStatus(runtime.objective)
            )
        runner = self.runners[runner_key]
        if runner is None:
            return unstacked
        values = [[varying[path] for path in paths] for varying in per_run]
        status = runner.status
        first = members[0].status
        status.begin_round(
            first.round_number, any(one.status.is_last for one in members), first.reason
        )
        try:
            outcomes = _train_stacked_cohorts(runner, trainings, values)
        except NotBatchable as error:
            self.runners[runner_key] = None
            self._record_unstacked_reason(members, str(error))
            return unstacked
        except Exception as error:
            # Every run of this group ends with the error; runs of other groups continue.
            return [error] * len(trainings)
        if status.reason != first.reason:
            # Its runs move to the key of their reason, which later runs must not inherit.
            del self.runners[runner_key]
        for member in members:
            member.was_stacked = True
            member.status.reason = status.reason
        return outcomes

    def _find_dataset_index(self, training: CohortTrainingRequest) -> int:
        """Return the index of a run's dataset among the distinct datasets; cached for each run."""
        runner = training.runner
        objective = training.runner.runtime.objective
        if runner not in self.dataset_indices:
            equal = (
                index
                for index, one in enumerate(self.objectives)
                if _has_same_data_and_frozen_params(one, objective)
            )
            self.dataset_indices[runner] = next(equal, len(self.objectives))
            if self.dataset_indices[runner] == len(self.objectives):
                self.objectives.append(objective)
        return self.dataset_indices[runner]

    def _log_group_differences(
        self, key: GroupKey, others: Iterable[GroupKey], trainings: list[CohortTrainingRequest]
    ) -> None:
        """Log the settings in which a group differs from the most similar other group."""
        others = frozenset(others)
        situation = key, *others, len(trainings) == 1
        if not others or situation in self.logged_keys:
            return
        self.logged_keys.add(situation)
        names = min((_list_differing_keys(dict(key), dict(other)) for other in others), key=len)
        reason = f"jobs that differ in {', '.join(names)} do not share a batch"
        if len(trainings) == 1:
            self._record_unstacked_reason([trainings[0].runner], reason)
            return
        for training in trainings:
            training.runner.warning_log.extend({reason: LOG_CATEGORY})
        if reason not in self.logged_keys:
            self.logged_keys.add(reason)
            log.warning(reason)

    def _record_unstacked_reason(self, members: list[BatchedRunner], reason: str) -> None:
        """Record why these runs cannot share a batch."""
        for member in members:
            if reason in member.unstacked_reasons:
                continue
            member.unstacked_reasons.append(reason)
            # A run whose partners have ended was stacked for most of its rounds.
            if not member.was_stacked:
                self.unstacked_names.setdefault(reason, []).append(member.runtime.name)
                member.warning_log.extend({f"{_UNSTACKED}: {reason}": LOG_CATEGORY})


@dataclass(frozen=True, eq=False)
class MultiRunClient:
    """Wraps a `Client` so that clients of runs with different hyperparameters share a vmap batch.

    Each client's state is a pair: its run's hyperparameter values, and its ordinary state.

    Attributes:
        client: The client-side training logic of one run, which serves as the template.
        paths: Attribute paths of the differing hyperparameters in the strategy, such as ("inner",
            "lr").
    """

    client: Client
    paths: tuple[FieldPath, ...]

    @property
    def gradients(self) -> Gradients:
        """Gradient functions of the objective, which all runs share."""
        return self.client.gradients

    def keeps_model(self, state: Tree) -> bool:
        """See `Client.keeps_model`."""
        return self.client.keeps_model(state[1])

    def parts(self, state: Tree, broadcast: Broadcast) -> LocalParts:
        """See `Client.parts`."""
        return self.client.parts(state[1], broadcast)

    def begin(self, state: Tree, broadcast: Broadcast, work: PaddedWork) -> tuple[Tree, LocalState]:
        """See `Client.begin`."""
        hyperparameters, client_state = state
        at_start, local = self._bind_hyperparameters(hyperparameters).begin(
            client_state, broadcast, work
        )
        return (hyperparameters, at_start), local

    def step(
        self, local: LocalState, at_start: Tree, batch: Batch, control: Tree, lr: Tensor
    ) -> LocalState:
        """See `Client.step`."""
        hyperparameters, round_start = at_start
        return self._bind_hyperparameters(hyperparameters).step(
            local, round_start, batch, control, lr
        )

    def end(
        self, state: Tree, at_start: Tree, local: LocalState, control: Tree, work: PaddedWork
    ) -> tuple[ClientState, Upload]:
        """See `Client.end`; the returned state omits the hyperparameters."""
        hyperparameters, round_start = at_start
        return self._bind_hyperparameters(hyperparameters).end(
            state[1], round_start, local, control, work
        )

    def _bind_hyperparameters(self, values: Any) -> Client:
        """Return the client with these hyperparameter values in its strategy."""
        return replace(
            self.client, strategy=replace_hyperparameters(self.client.strategy, self.paths, values)
        )


def _list_differing_keys(one: Mapping[str, Any], other: Mapping[str, Any]) -> list[str]:
    """Return the keys whose values differ between two mappings; omit "a.b" if "a" differs too."""
    both = [*one, *(name for name in other if name not in one)]
    differ = [name for name in both if name not in one or one[name] != other.get(name)]
    return [name for name in differ if not any(name.startswith(f"{o}.") for o in differ)]


def _has_same_data_and_frozen_params(a: Objective, b: Objective) -> bool:
    """Return whether two objectives have equal examples and equal frozen model tensors.

    Frozen parameters of a random initialization differ between seeds.
    """
    if a.constants.keys() != b.constants.keys():
        return False
    pairs = [(a.x, b.x), (a.y, b.y), *((t, b.constants[name]) for name, t in a.constants.items())]
    return all(x is y or torch.equal(x, y) for x, y in pairs)


def _train_stacked_cohorts(
    runner: Runner, requests: list[CohortTrainingRequest], values: list[list[float]]
) -> list[TrainingResult]:
    """Train several runs' clients as one batch, and return each run's (client states, uploads).

    `values` lists, for each request, the hyperparameters that differ by run.
    """
    counts = [len(training.work.clients) for training in requests]
    like = requests[0].broadcast.model
    rows = torch.tensor(values, dtype=like.dtype).to(like.device)
    rows = rows.repeat_interleave(torch.tensor(counts, device=like.device), 0)
    states: Tree = (tuple(rows.unbind(1)), concatenate([each.states for each in requests]))
    broadcast = concatenate([each.broadcast for each in requests])
    outcome = runner.run(
        states, broadcast, _concatenate_round_inputs([each.work for each in requests])
    )
    ends = np.cumsum(counts)
    return [
        take(outcome, slice(int(end) - count, int(end)))
        for end, count in zip(ends, counts, strict=True)
    ]


def _concatenate_round_inputs(work_per_run: list[CohortWork]) -> CohortWork:
    """Concatenate several runs' round inputs, such as mini-batches, along the client axis."""
    longest = max(plan.rates.shape[1] for plan in work_per_run)
    return CohortWork(
        clients=np.concatenate([plan.clients for plan in work_per_run]),
        steps=np.concatenate([plan.steps for plan in work_per_run]),
        rates=np.concatenate([_pad_to_length(plan.rates, longest) for plan in work_per_run]),
        indices=[batches for plan in work_per_run for batches in plan.indices],
        noise=torch.cat([plan.noise for plan in work_per_run]),
        full_batch=[batches for plan in work_per_run for batches in plan.full_batch],
        draws=[batches for plan in work_per_run for batches in plan.draws],
        keys=np.concatenate([_pad_to_length(plan.keys, longest) for plan in work_per_run]),
        full_keys=np.concatenate([plan.full_keys for plan in work_per_run]),
        drawn=[batches for plan in work_per_run for batches in plan.drawn],
        personal_steps=work_per_run[0].personal_steps,
        is_last=any(plan.is_last for plan in work_per_run),
        label_counts=concatenate([plan.label_counts for plan in work_per_run]),
    )


def _pad_to_length(rows: np.ndarray, length: int) -> np.ndarray:
    """Zero-pad a 2D array on the right to `length` columns; an empty array stays empty."""
    return np.pad(rows, ((0, 0), (0, length - rows.shape[1]))) if rows.size else rows
