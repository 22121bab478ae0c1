"""Run a case with fedlocal, and compare the outcome with the plain loop's."""

import logging
import warnings
from contextlib import contextmanager, redirect_stderr
from dataclasses import dataclass, field
from io import StringIO
from logging.handlers import BufferingHandler
from math import inf
from tempfile import TemporaryDirectory

import torch

import fedlocal
from fedlocal import Vmapped
from strategies import fedavg
from tests.differential.plain_loop import flatten

RUNTIMES = {
    "loop": "loop",
    "batched": Vmapped(program="direct"),
    "traced": Vmapped(program="recorded"),
    "traced_alone": Vmapped(clients_per_batch=1, program="recorded"),
}
BUILT_IN = tuple(RUNTIMES)
# A `Method` whose clients share a working copy, and one with `keeps_models`.
METHOD = ("method", "kept")
FALLBACK = "without tracing"


@dataclass
class Outcome:
    """The results and messages of a run. A run that was refused has no tensors."""

    tensors: dict = field(default_factory=dict)
    executor: str = ""
    refusal: str = ""
    warnings: list = field(default_factory=list)
    fallbacks: list = field(default_factory=list)


def run_fedlocal(case, mode, resumes=False):
    """Run a case, optionally in two halves that share only a checkpoint."""
    outcome = Outcome()
    with record_warnings(outcome), TemporaryDirectory() as folder:
        try:
            if resumes:
                simulate(case, mode, case.rounds // 2, folder)
            result = simulate(case, mode, case.rounds, folder if resumes else None)
        except ValueError as error:
            if "\n" in str(error):
                raise
            outcome.refusal = str(error)
        else:
            outcome.tensors, outcome.executor = read_result(case, mode, result), result.executor
    return outcome


def simulate(case, mode, rounds, folder):
    if mode in METHOD:
        strategy = case.apply_hooks(fedlocal.Method, mode == "kept")(case.lr, case.steps)
    else:
        strategy = fedavg(case.lr, case.steps, **case.sgd)
    return fedlocal.simulate(
        *(case.create_model(), case.draw_clients(), strategy, rounds),
        batch_size=None,
        loss=case.create_loss(),
        runtime=RUNTIMES.get(mode, "vmapped"),
        device="cpu",
        progress=False,
        resume=folder,
    )


def read_result(case, mode, result):
    ids = range(len(case.sizes))
    values = {name: result.history[-1].get(name) for name in ("train_loss", "local_loss")}
    values["models"] = [result.client_model(k) for k in ids] if mode == "kept" else [result.model]
    if mode in METHOD:
        values |= {"server": result.server_state, "clients": [result.client_states[k] for k in ids]}
    return flatten(values)


@contextmanager
def record_warnings(outcome):
    logger, handler = logging.getLogger("fedlocal"), BufferingHandler(10_000)
    handler.setLevel(logging.WARNING)
    logger.addHandler(handler)
    try:
        with warnings.catch_warnings(record=True) as caught, redirect_stderr(StringIO()) as printed:
            warnings.simplefilter("always")
            yield
    finally:
        logger.removeHandler(handler)
    texts = [str(one.message) for one in caught] + [one.getMessage() for one in handler.buffer]
    for text in texts + printed.getvalue().splitlines():
        # Many idioms fix their own learning rate, and the run rightly says so.
        if "train changes weights without reading the run's lr" in text and "; and " not in text:
            continue
        (outcome.fallbacks if FALLBACK in text else outcome.warnings).append(text)


def find_differences(case, found, expected):
    """Return the norm of the error of each tensor that differs by more than rounding.

    A model's tensor is judged by its change in training, which is much smaller than its value.
    """
    initial = flatten({"models": [case.create_model()] * len(case.sizes)})
    of_change, of_value = (1e-9, 1e-12) if case.dtype == torch.float64 else (1e-4, 2e-6)
    errors = dict.fromkeys(found.keys() ^ expected.keys(), inf)
    for name in sorted(found.keys() & expected.keys()):
        right = expected[name]
        change = measure_distance(right, initial.get(name, right))
        allowed = of_value * (float(right.norm()) + 0.1) + of_change * (change < inf and change)
        if not (error := measure_distance(found[name], right)) <= allowed:
            errors[name] = error
    return errors


def measure_distance(first, second):
    return float((first - second).norm()) if first.shape == second.shape else inf
