"""`fedlocal.simulate`: train one model over K clients in this process."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from inspect import signature
from pathlib import Path
from typing import Any

import torch
from torch import nn

from fedlocal.api.definition import Environment, Method, Observation, Problem
from fedlocal.api.local_run import run_to_result
from fedlocal.api.preparation import prepare
from fedlocal.data.clients import Clients
from fedlocal.objective import Loss, StepOptions
from fedlocal.objective.augment import Augment, NoAugment
from fedlocal.objective.options import Buffers, ModelOptions
from fedlocal.objective.precision import Precision
from fedlocal.rounds.attacks import Attack
from fedlocal.rounds.callbacks import OnRound, check_callbacks
from fedlocal.rounds.callbacks.progress_checks import ChangeCheck
from fedlocal.rounds.checkpoints.changed_values import Changes
from fedlocal.rounds.checkpoints.checkpoint import Checkpointing
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.extensions.availability import Availability
from fedlocal.rounds.extensions.base import Extension
from fedlocal.rounds.extensions.deadline import Deadline
from fedlocal.rounds.extensions.faults import DropOut
from fedlocal.rounds.extensions.guard import Guard
from fedlocal.rounds.goal import Goal
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.privacy import Privacy
from fedlocal.rounds.results.result import Result
from fedlocal.rounds.runtime_interface import Runtime
from fedlocal.slots import Companion, Mixing, Sampling
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.determinism import cudnn_mode


def simulate(
    model: nn.Module,
    clients: Iterable[Any] | Clients,
    strategy: Strategy,
    rounds: int = 50,
    batch_size: int | None = 32,
    loss: Loss | None = None,
    test: Any = None,
    participation: float = 1.0,
    seed: int = 0,
    runtime: str | Runtime = "vmapped",
    device: str = "auto",
    dtype: torch.dtype | str | None = None,
    clock: Clock | None = None,
    faults: DropOut | None = None,
    evaluate: Evaluate | None = None,
    on_round: Callable[[Row], None] | None = None,
    deadline: Deadline | None = None,
    diagnostics: bool | Sequence[str] = (),
    goal: Goal | None = None,
    augment: Augment | None = None,
    precision: Precision = "full",
    clip_norm: float | None = None,
    spill: str | None = None,
    frozen: Sequence[str] = (),
    personal: Sequence[str] = (),
    buffers: Buffers = "average",
    l2: float = 0.0,
    personal_steps: int = 0,
    validation: Any = None,
    client_test: Sequence[Any] | None = None,
    metrics: Mapping[str, Any] | None = None,
    callbacks: Any = (),
    checkpoint: Checkpointing | None = None,
    resume: str | Path | None = None,
    progress: bool = True,
    guard: Guard | None = None,
    mixing: Mixing | None = None,
    sampling: Sampling | None = None,
    attack: Attack | None = None,
    privacy: Privacy | None = None,
    availability: Availability | None = None,
    companion: Companion | None = None,
    extensions: Sequence[Extension] = (),
    accumulate: int = 1,
    deterministic: bool | None = None,
) -> Result:
    """Train `model` over `clients` with `strategy`.

    Args:
        model: Initial model, which is not changed. Local steps run it in train mode, evaluations in
            eval mode. Parameters without `requires_grad` keep their values.
        clients: One pair (x [n_i, ...], y [n_i, ...]) of tensors or numpy arrays, or one map-style
            Dataset of items (x, y), per client; or prepared `Clients`.
        strategy: Result of a function of `strategies`.
        rounds: Number of synchronisations. A strategy with an end of its own (one_shot) ends
            earlier.
        batch_size: Examples in a local step; None or 0 takes all of the client's. Clients that hold
            fewer use all of theirs.
        loss: (output, target) -> scalar, any function of a whole batch; a module
            (`fedlocal.objective.losses`, `torch.nn`) is copied to the run's device and dtype. None
            is cross-entropy for classes, and half the squared error for numbers.
        test: A pair (x, y) to evaluate on, or a Dataset, as for a client.
        participation: Share of the clients in each round, in (0, 1].
        seed: Seed of batches, cohorts, compressor noise, faults and the clock.
        runtime: "vmapped" or "loop", or a runtime with settings of its own.
        device: "auto" takes CUDA, then MPS, then the CPU.
        dtype: Dtype of parameters and inputs, also by name; None keeps the model's.
        clock: Law of the simulated seconds.
        faults: Failures of cohort members.
        evaluate: Schedule and size of evaluations.
        on_round: Function called with each row of metrics.
        deadline: Maximum length of a round, and treatment of late members.
        diagnostics: Names of further columns, or True for all
            (`fedlocal.rounds.extensions.diagnostics`).
        goal: Target value of a metric, and early stopping.
        augment: Augmentation of the pictures of local steps (`fedlocal.objective.augment`).
        precision: Precision of forward and backward passes: "full", "tf32" for matrix products on a
            GPU, or "bf16" for autocast to bfloat16.
        clip_norm: Largest norm of a client's mini-batch gradient; None does not clip.
        spill: Folder for client states that do not fit into memory.
        frozen: Names or patterns of parameters that are neither trained nor sent.
        personal: Names or patterns of parameters that stay with their client, are trained there
            and never sent.
        buffers: Treatment of buffers that `forward` changes, such as running statistics: "average",
            "personal" (they stay with their client) or "frozen".
        l2: Local steps minimise loss + l2 / 2 |parameters|^2; the losses of the history are
            without that term. 0 takes the model's own attribute `l2`, if that is a positive number.
        personal_steps: First local steps of each round, which train the personal parameters only;
            the steps after them train the shared ones only, as in FedRep. 0 trains both in every
            step, as in FedPer.
        validation: A validation set apart from the test set, given like `test`.
        client_test: For each client its own test examples, given like `clients`; None for a client
            without any. Every client is then evaluated on its own. With `Evaluate(clients=True)`
            and no `client_test` each client holds out a part of its examples; that is the default
            where clients have models of their own beside the shared one.
        metrics: Metrics besides loss and accuracy, by name: functions (outputs, targets) -> number
            of a whole set, objects of `fedlocal.objective.metrics` or of torchmetrics.
        callbacks: Objects with some of the methods of `fedlocal.Callback`.
        checkpoint: Schedule of checkpoints, and the column by which the best round is kept.
        resume: Folder for checkpoints. A run that was interrupted there goes on; without a
            checkpoint it begins.
        progress: Whether to show the progress, on a terminal or in a notebook.
        guard: Treatment of updates that are not finite or too long. By default they end the run,
            and `Result.divergence` says why.
        mixing: Rule that takes the place of the strategy's mean, for example
            `fedlocal.slots.mixing.Median()`.
        sampling: Rule that chooses the clients of each round (`fedlocal.slots.sampling`).
        attack: What dishonest clients do (`fedlocal.rounds.attacks`).
        privacy: Mechanism of differential privacy (`fedlocal.rounds.privacy`).
        availability: Which clients can be invited (`fedlocal.rounds.extensions.availability`).
        companion: Models of the clients' own beside the shared one, for example
            `strategies.ditto(pull=1.0).companion`.
        extensions: Your own features of the round; see `fedlocal.Extension`.
        accumulate: Number of parts in which a mini-batch is computed, for less memory. They are
            weighted by the targets that count, so the step is that of the whole batch.
        deterministic: True asks cuDNN for deterministic kernels, and False turns on
            `torch.backends.cudnn.benchmark`; both flags are restored afterwards. None leaves them
            as the program has set them.

    Ctrl-C ends the run after the present round, and returns what there is.

    Raises:
        ValueError: An argument is invalid; the message states the fix.

    >>> from strategies import local_sgd
    >>> clients = [(torch.randn(20, 2), torch.randint(0, 3, (20,))) for _ in range(4)]
    >>> model = nn.Linear(2, 3)
    >>> result = simulate(model, clients, local_sgd(lr=0.1, period=5), rounds=2, device="cpu")
    >>> result.history[-1]["local_steps"], result.params.shape, result.ledger.uplink_bytes
    (10, torch.Size([9]), 544)
    """
    _check_callback(on_round)
    users_callbacks = check_callbacks(callbacks) + ([] if on_round is None else [OnRound(on_round)])
    options = ModelOptions(frozen, personal, buffers, l2, personal_steps)
    steps = StepOptions(augment or NoAugment(), precision, clip_norm, accumulate)
    with cudnn_mode(deterministic):
        sim = prepare(
            Problem(model, clients, loss, test, options, validation, client_test),
            Method(
                *(strategy, rounds, batch_size, participation, seed, steps, mixing, sampling),
                privacy=privacy,
                companion=companion,
            ),
            Environment(
                *(runtime, device, dtype, clock, faults, deadline, spill, guard, attack),
                availability=availability,
                extensions=extensions,
            ),
            Observation(evaluate, diagnostics, goal, metrics or {}, checkpoint),
        )
        if users_callbacks:
            users_callbacks.append(
                ChangeCheck(Changes(sim, model, sim.objective.loss if loss is None else loss))
            )
        return run_to_result(sim, users_callbacks, checkpoint, resume, progress)


def _check_callback(on_round: Any) -> None:
    """Raise ValueError unless it is None or can be called with a row."""
    if on_round is None:
        return
    name = getattr(on_round, "__qualname__", repr(on_round))
    try:
        signature(on_round).bind({})
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"on_round must be a function of one row of metrics, got {name}: {error}"
        ) from error
