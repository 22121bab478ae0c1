"""Apply a strategy to a user's own training script on `torch.distributed`."""

import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import asdict, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, Optimizer

from fedlocal.migrations import FORMAT
from fedlocal.objective.precision import use_full_precision
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.server import average_learning_rates
from fedlocal.slots import inner
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.correction.chain import decay_of
from fedlocal.slots.link_checks import report_stability
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.agreement import Call, CommonRound, RoundAgreement, check_on_all_ranks
from fedlocal.user_loop.groups import WorkerGroups, connect_all_ranks, gather_objects
from fedlocal.user_loop.model import UserModel, compute_checksum, copy_to_cpu
from fedlocal.user_loop.optimizer import (
    RoundSteps,
    StepObserver,
    UserOptimizer,
    check_not_observed,
    get_proximal_weight,
)
from fedlocal.user_loop.requirements import check_strategy, find_whole_model_component
from fedlocal.user_loop.weight_changes import WeightChanges
from fedlocal.user_loop.worker import (
    Worker,
    export_tree,
    export_worker,
    read_saved_state,
    restore_tree,
    restore_worker,
)
from fedlocal.utils.checks import RankError, check_integer, check_seed
from fedlocal.utils.run_warnings import warn

Settings = dict[str, Any]


def synchronize(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    strategy: Strategy,
    *,
    ranks_per_worker: int = 1,
    examples: float | None = None,
    seed: int = 0,
) -> Synchronizer:
    """Apply a strategy to your own training loop on `torch.distributed`. Call it on all ranks.

        sync = fedlocal.synchronize(model, optimizer, vrl_sgd(period=32))
        for batch in loader:
            ...  # your own step
            sync.step()
        sync.finish()

    Each worker is one client of the strategy, and starts from rank 0's weights. Your optimizer
    decides the learning rate, momentum and weight decay. The strategy decides everything else.

    Args:
        model: The model as your loop calls it: plain, compiled, in DDP or sharded by FSDP2.
        optimizer: The optimizer of all its trained parameters, or a list of several.
        strategy: What a function of `strategies` returns.
        ranks_per_worker: Number of consecutive ranks that form a worker. DDP or FSDP2 averages
            their gradients in every step.
        examples: This rank's number of examples, which weights its worker. Without it, unstated
            weights are equal.
        seed: Seed of the strategy's random numbers, such as those of a compressor.

    Raises:
        ValueError: Your loop cannot run the strategy with this model and optimizer, or the ranks
            have different settings.
    """
    if isinstance(strategy, Strategy):
        strategy = strategy.fill_weights("uniform" if examples is None else "examples")
    with _communicate():
        worker, settings = _start_worker(
            model, optimizer, strategy, ranks_per_worker, examples, seed
        )
        return Synchronizer(worker, strategy, settings)


@contextmanager
def _communicate() -> Iterator[None]:
    """Suspend the script's autograd, autocast and TF32, and explain the loss of a rank."""
    accelerator = torch.accelerator.current_accelerator()
    try:
        with torch.no_grad(), use_full_precision(), ExitStack() as stack:
            for device_type in {"cpu", accelerator.type if accelerator else "cpu"}:
                stack.enter_context(torch.autocast(device_type, enabled=False))
            yield
    except RankError as error:
        raise RankError(
            f"rank {torch.distributed.get_rank()} has lost another rank, which has failed or has"
            " not reached this exchange within the timeout of init_process_group; all ranks must"
            " call sync.step() equally often, and then sync.finish()"
        ) from error.__cause__


class Synchronizer:
    """Counts the steps of your loop, and synchronizes the workers after each round.

    `synchronize` creates it. All ranks must call `step`, `finish` and `load_state_dict` together.
    """

    def __init__(self, worker: Worker, strategy: Strategy, settings: Settings) -> None:
        self._worker = worker
        self._settings = settings
        self._period = strategy.period
        self._period_state = strategy.period.init()
        self._proximal_weight = get_proximal_weight(strategy)
        self._agreement = RoundAgreement(worker.groups)
        # Why the loop cannot continue now; "" if it can.
        self._obstacle = ""
        self._is_finished = False
        self._changes = WeightChanges(worker.model)
        self._begin_round(0, RoundSteps())
        self._remember_weights()
        if worker.groups.everyone.rank == 0:
            _report_start(worker, strategy, self._planned_steps)
        worker.optimizer.begin_round()
        worker.send_early()
        worker.model.restrict_ddp(worker.groups.inside)
        self._observers = [
            StepObserver(one, self._before_optimizer_step) for one in worker.optimizer.wrapped
        ]

    @property
    def round(self) -> int:
        """The number of completed rounds."""
        return self._round

    def step(self, loss: Tensor | float | None = None) -> bool:
        """Count a step, and synchronize the workers if it ends a round.

        Call it once after each `optimizer.step()`, also if a `GradScaler` has skipped the step.

        Args:
            loss: The loss of the step. Only a strategy that adapts its period needs it.

        Returns:
            Whether the step has ended a round.

        Raises:
            RuntimeError: The ranks have taken different numbers of steps, or one has failed.
        """
        self._check_can_train("step")
        self._check_weights_unchanged()
        if self._period.column is not None:
            if loss is None:
                raise ValueError(f"{self._period} reads the loss; call sync.step(loss)")
            self._steps.loss_sum += float(loss.detach() if isinstance(loss, Tensor) else loss)
        self._steps.add(self._pop_step_settings(), self._proximal_weight)
        ends_round = len(self._steps.rates) >= self._planned_steps
        if ends_round:
            with _communicate():
                self._end_round(self._agree(Call.step))
                self._worker.send_early()
        self._changes.note_step_end()
        return ends_round

    def finish(self) -> None:
        """End a partial round, and leave the global model in the model of every rank.

        The optimizer and DDP then work as they did before `synchronize`.

        Raises:
            RuntimeError: The script has loaded other weights since its last step.
        """
        if self._is_finished:
            return
        self._check_can_train("finish")
        self._check_no_step_pending()
        self._check_weights_unchanged()
        self._changes.check_unchanged()
        with _communicate():
            common = self._agree(Call.finish)
            if self._steps.rates:
                # Momentum from earlier rounds stands for a whole round's progress.
                for bucket in self._worker.buckets:
                    bucket.scale_momentum(len(self._steps.rates) / self._planned_steps)
                self._end_round(common)
            self._worker.groups.workers.wait_for_all()
            self._worker.write_global_model()
        for observer in self._observers:
            observer.remove()
        self._worker.model.restore_ddp()
        self._worker.buckets.clear()
        self._is_finished = True
        self._obstacle = "after sync.finish(), which leaves the global model in your model"

    @contextmanager
    def global_model(self) -> Iterator[None]:
        """Let the model hold the global model of the last completed round within a `with` block.

        One rank may enter the block alone, unless the global model is the mean of models that only
        the workers hold, as in CoCoD-SGD.
        """
        if self._obstacle:
            yield
            return
        worker = self._worker
        local_model = worker.model.copy_changing_tensors()
        with _communicate():
            if worker.buckets[0].needs_all_workers:
                self._agree(Call.global_model)
            worker.write_global_model()
        self._obstacle = "within sync.global_model()"
        try:
            yield
        finally:
            self._obstacle = ""
            worker.model.load_tensors(local_model)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with its weights and optimizer, without communicating.

        Each rank must save its own state. As in torch, the tensors are not copied.
        """
        self._check_can_train("state_dict")
        self._report_changed_weights()
        self._check_no_step_pending()
        return {
            "fedlocal_format": FORMAT,
            "settings": dict(self._settings),
            "round": self._round,
            "steps": asdict(self._steps),
            "period": export_tree(self._period_state),
            **export_worker(self._worker),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from this rank's `state_dict`, which also restores the model and the optimizer.

        Raises:
            ValueError: A rank has another rank's state, or one of another step or other settings.
        """
        self._check_can_train("load_state_dict")

        def read_position() -> tuple[dict[str, Any], dict[str, str]]:
            saved = read_saved_state(state, self._settings)
            position = f"step {len(saved['steps']['rates'])} of round {saved['round'] + 1}"
            return saved, {"the saved position": position}

        groups = self._worker.groups
        with _communicate():
            saved = check_on_all_ranks(
                groups.everyone, read_position, "load the states of one step"
            )
            groups.workers.wait_for_all()
            restore_worker(self._worker, saved, saved["round"])
            self._worker.send_early()
        self._pop_step_settings()
        self._period_state = restore_tree(self._period_state, saved["period"])
        self._begin_round(saved["round"], deepcopy(RoundSteps(**saved["steps"])))
        self._remember_weights()

    def _begin_round(self, round_index: int, steps: RoundSteps) -> None:
        self._round = round_index
        self._steps = steps
        (planned,) = self._period.steps(self._period_state, round_index, np.ones(1))
        self._planned_steps = int(planned)

    def _end_round(self, common: CommonRound) -> None:
        loss = self._worker.end_round(common)
        metrics = {
            "round": self._round + 1,
            "period": len(common.rates),
            "lr": average_learning_rates(common.rates),
            "local_loss": None if self._period.column is None or loss is None else float(loss),
        }
        self._period_state = self._period.observe(self._period_state, metrics)
        self._begin_round(self._round + 1, RoundSteps())

    def _agree(self, call: Call) -> CommonRound:
        worker = self._worker
        worker.optimizer.check_holds_no_others()
        local_model = worker.model.trained.values() if self._agreement.compares_workers else ()
        global_model = (bucket.server.anchor for bucket in worker.buckets)
        self._report_changed_weights()
        checksums = copy_to_cpu(map(compute_checksum, (global_model, local_model)))
        return self._agreement.agree(
            call,
            self._round,
            self._planned_steps,
            self._steps,
            worker.buffers.find_changes(),
            checksums=(int(checksums[0]), int(checksums[1])),
        )

    @torch.no_grad()
    def _before_optimizer_step(self) -> None:
        if self._obstacle:
            raise RuntimeError(f"the optimizer cannot take a step {self._obstacle}")
        self._check_weights_unchanged()
        self._changes.note_step_start()
        self._worker.optimizer.check_settings()
        for parameter, gradient in self._worker.compute_corrected_gradients():
            self._observers[0].replace_gradient(parameter, gradient)

    def _check_can_train(self, method: str) -> None:
        if self._obstacle:
            raise RuntimeError(f"sync.{method}() cannot be called {self._obstacle}")

    def _check_no_step_pending(self) -> None:
        for observer in self._observers:
            observer.check_no_step_pending()

    def _pop_step_settings(self) -> dict[str, Any] | None:
        """Return the settings of the first optimizer that has taken the step; None if none has."""
        settings = [observer.pop_settings() for observer in self._observers]
        return next(filter(None, settings), None)

    def _remember_weights(self) -> None:
        trained = self._worker.model.trained.values()
        self._initial_checksum: Tensor | None = compute_checksum(trained)
        self._have_weights_changed: Tensor | None = None
        self._changes.reset()

    def _check_weights_unchanged(self) -> None:
        """Check that the weights have not changed before the first step.

        On the CPU, this raises RuntimeError at once, and otherwise at the end of the round.
        """
        if self._initial_checksum is not None:
            checksum = compute_checksum(self._worker.model.trained.values())
            self._have_weights_changed = checksum != self._initial_checksum
            self._initial_checksum = None
        if self._worker.model.device.type == "cpu":
            self._report_changed_weights()

    def _report_changed_weights(self) -> None:
        if self._have_weights_changed:
            raise RuntimeError(
                "the model's weights have changed without an optimizer step; load weights before"
                " synchronize, and resume with sync.load_state_dict"
            )
        self._have_weights_changed = None


def _start_worker(
    model: nn.Module,
    optimizer: Any,
    strategy: Strategy,
    ranks_per_worker: int,
    examples: float | None,
    seed: int,
) -> tuple[Worker, Settings]:
    """Return the worker, at rank 0's weights, and the settings that a saved state must share."""
    everyone = connect_all_ranks()

    def read_arguments() -> tuple[tuple[UserModel, UserOptimizer, Settings], Settings]:
        check_strategy(strategy, examples)
        check_seed(seed)
        check_integer("ranks_per_worker", ranks_per_worker, 1)
        if everyone.size % ranks_per_worker:
            raise ValueError(
                f"ranks_per_worker must divide the {everyone.size} ranks, got {ranks_per_worker}"
            )
        first = everyone.rank - everyone.rank % ranks_per_worker
        user_model = UserModel(model, [*range(first, first + ranks_per_worker)])
        if user_model.is_sharded and (component := find_whole_model_component(strategy)):
            raise ValueError(
                f"{type(component).__name__} needs the whole model, and would be another method on"
                " shards; use DDP within a worker, or an elementwise method such as local_sgd,"
                " diloco or vrl_sgd without compression"
            )
        user_optimizer = UserOptimizer(optimizer, strategy, user_model.trained)
        for one in user_optimizer.wrapped:
            check_not_observed(one)
        settings = _describe_settings(user_model, user_optimizer, strategy) | {
            "ranks_per_worker": int(ranks_per_worker),
            "examples": "absent" if examples is None else "given",
            "seed": int(seed),
        }
        return (user_model, user_optimizer, settings), settings

    user_model, user_optimizer, settings = check_on_all_ranks(
        everyone, read_arguments, "all ranks need the same model, strategy and settings"
    )
    groups = WorkerGroups(everyone, ranks_per_worker, user_model)
    groups.copy_from_first_rank(user_model.collect_tensors())
    counts = np.array(gather_objects(everyone, float(examples or 1)))
    worker_counts = counts.reshape(-1, ranks_per_worker).sum(1)
    worker = Worker(user_model, user_optimizer, strategy, groups, worker_counts, seed)
    return worker, settings | {"the world size": everyone.size, "the rank": everyone.rank}


def _describe_settings(model: UserModel, optimizer: UserOptimizer, strategy: Strategy) -> Settings:
    settings: Settings = {"the optimizer": optimizer.name}
    for slot, component in replace(strategy, inner=optimizer.stand_in).components():
        # A function among a user's fields has another address in each process.
        text = re.sub(r" at 0x\w+", "", repr(component))
        # Saved states stay valid if a component, or its base class, gains an optional field.
        settings[f"the strategy's {slot}"] = re.sub(r"\w+=None, |(, )?\w+=None\b", "", text)
    settings["the strategy's timing"] = strategy.timing.value
    for name, tensor in model.collect_tensors().items():
        role = "trained" if name in model.trained else "untrained"
        settings[f"the tensor {name}"] = f"{role} {tensor.dtype} {[*tensor.shape]}"
    return settings


def _report_start(worker: Worker, strategy: Strategy, period: int) -> None:
    """Print the lines and warnings of a start; `strategy` still has its own optimizer."""
    setup = worker.buckets[0].setup
    workers = worker.groups.workers.size
    name = worker.optimizer.name
    verb = "sets" if len(worker.optimizer.wrapped) == 1 else "set"
    lines = [
        f"{workers} worker(s) of {worker.groups.ranks_per_worker} rank(s); the first round has"
        f" {period} local step(s). Your {name} {verb} their learning rate, momentum and weight"
        " decay, in place of the strategy's values. The strategy"
        f" {_describe_effects(worker, strategy)}."
    ]
    if readers := list_individual_update_readers(setup):
        lines.append(
            f"with {', '.join(readers)}, each rank receives the updates of all workers, so its"
            " memory and traffic grow with their number."
        )
    elif len(worker.buckets[0].server.anchor) > 1:
        lines.append(
            "each rank holds a model of every worker, so its memory grows with their number."
        )
    for line in lines:
        print(f"fedlocal: {line}", file=sys.stderr, flush=True)
    report_stability(setup.strategy, len(setup.start))
    _warn_of_other_optimizer(strategy, worker.optimizer)


def _describe_effects(worker: Worker, strategy: Strategy) -> str:
    effects = []
    if type(strategy.correction) is not NoCorrection:
        effects.append("corrects the gradients")
        if decay := decay_of(strategy.correction):
            effects.append(f"adds a weight decay of {decay:g} to them")
    treatments = {
        "keep": "leaves the optimizer's state alone",
        "reset": "resets the optimizer's state in every round",
        "average": "averages the optimizer's state in every round",
    }
    return ", and ".join([*effects, treatments[worker.optimizer.treatment]])


def _warn_of_other_optimizer(strategy: Strategy, optimizer: UserOptimizer) -> None:
    """Warn if no optimizer is of the strategy's kind; without a correction, SGD means any."""
    defined = strategy.inner
    sgds = [one for one in optimizer.wrapped if isinstance(one, SGD)]
    if isinstance(defined, inner.AdamW):
        expected = "Adam or AdamW"
        matches = any(isinstance(one, Adam) for one in optimizer.wrapped)
    elif isinstance(defined, inner.Momentum) and defined.momentum:
        expected = "SGD with momentum"
        matches = any(one.param_groups[0]["momentum"] for one in sgds)
    else:
        expected = "SGD"
        matches = bool(sgds) or type(strategy.correction) is NoCorrection
    if not matches:
        warn(
            f"this strategy is defined with {expected}, but the local steps are those of your"
            f" {optimizer.name}; to compare with a simulation, give that the same optimizer",
            stacklevel=5,
        )
