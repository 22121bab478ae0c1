"""Print the description of a run or sweep at its start."""

from collections.abc import Iterator, Mapping
from math import ceil
from typing import Any

from fedlocal.builders.job import Job
from fedlocal.builders.partition import describe_partition
from fedlocal.methods.simulation import get_scoring_settings
from fedlocal.rounds.attacks import NoAttack
from fedlocal.rounds.cohorts.memory_needs import (
    can_stream_groups,
    list_individual_update_readers,
    list_old_state_readers,
)
from fedlocal.rounds.extensions.attack import get_attack
from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.goal import find_budget
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.callbacks.progress_checks import list_snapshot_keeping_callbacks
from fedlocal.runs.results.run_result import describe_devices
from fedlocal.runtime.distributed import can_shard_clients
from fedlocal.settings.option_names import LINKS, spell_out_custom_options
from fedlocal.slots import Period
from fedlocal.slots.capabilities import DrawsEpochs
from fedlocal.slots.period import ConstantPeriod, Epochs, SwitchPeriod
from fedlocal.slots.period.adaptive import Grace, PeriodWrapper
from fedlocal.slots.period.base import Divided
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.run_warnings import record_warning
from fedlocal.utils.text import escape_control_characters, format_count
from fedlocal.utils.user_code import find_method_owner_with_mixin
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import leaves

PERSONALIZATION_NOTE = (
    "; test acc is the mean over the personalized models, each tested on the data of all"
    " clients; evaluate.clients=true tests each model on its own client's data"
)
# Beginnings of the lines in a table's description that are warnings.
_TABLE_WARNINGS = ("float32 cannot tell", "inputs without a repeated value")


def print_run_banner(job: Job, run_metadata: Mapping[str, Any]) -> None:
    """Print a single run's data, model, strategy, device and related notes."""
    config = run_metadata["config"]
    choices = spell_out_custom_options(run_metadata["choices"], config)
    model = choices["model"]
    if model in ("timm", "torchvision"):
        model += f" {config['model'].get('name')}"
    if config["model"].get("pretrained") is True:
        model = f"pretrained {model}"
    choices = choices | {"model": model, "partition": describe_partition(config, choices)}
    for line in (
        *_describe_table(job, is_single_run=True),
        _format_headline(job, choices),
        *_describe_inferred_partition(job),
        *_describe_evaluation_token_counts(job, choices),
        *_explain_high_memory_use(job, choices),
        get_scoring_settings(job.simulation).describe(),
    ):
        print(escape_control_characters(line), flush=True)


def print_sweep_banner(job: Job) -> None:
    """Print a job's table, device and scoring, without the lines that its sweep has printed."""
    lines = (
        *_describe_table(job, is_single_run=False),
        *_describe_inferred_partition(job),
        describe_devices(job.simulation),
        get_scoring_settings(job.simulation).describe(),
    )
    for line in filter(NOTICES.is_new, lines):
        print(escape_control_characters(line), flush=True)


def _describe_table(job: Job, is_single_run: bool) -> Iterator[str]:
    """Yield the lines on a table's preprocessing, and store those that are warnings.

    A sweep's jobs may partition the rows differently, so they show only clients that the table has.
    """
    if job.preparation is None:
        return
    for line in job.preparation.lines():
        if line.startswith(_TABLE_WARNINGS):
            record_warning(line)
        yield line
    if job.overview is not None:
        yield from job.overview.format_table(each=is_single_run or job.overview.natural)


def _describe_inferred_partition(job: Job) -> Iterator[str]:
    """Yield the lines on what the data have decided in the partition, and on its repair."""
    if job.split_advice:
        yield job.split_advice
    if job.num_bins:
        yield f"the partition's classes are {job.num_bins} quantiles of the target (partition.bins)"
    if job.has_stored_partition:
        yield "the run keeps its stored partition; a new run would draw another one"
    elif filled := job.partition.num_filled:
        yield (
            f"{filled:,} of {len(job.partition):,} clients had too few examples, and were filled"
            " from the largest (partition.min_size)"
        )


def _describe_evaluation_token_counts(job: Job, choices: Mapping[str, str]) -> tuple[str, ...]:
    """Return a line on the tokens of each evaluation, for data that evaluate only a subset."""
    sim = job.simulation
    if not isinstance(sim, Simulation) or choices["dataset"] not in ("tokens", "instructions"):
        return ()
    sets = {"training": sim.train, "test": sim.test, "validation": sim.validation}
    sizes = {name: one.y for name, one in sets.items() if one is not None}
    windows = ", ".join(f"{len(y):,} {name}" for name, y in sizes.items())
    count = -(-sim.rounds // sim.evaluate.interval)
    return (
        f"{format_count(count, 'evaluation')} of {sum(y.numel() for y in sizes.values()):,} tokens"
        f"{'' if count == 1 else ' each'}: {windows} windows"
        " (evaluate.every, evaluate.train_examples, dataset.test_windows)",
    )


def _explain_high_memory_use(job: Job, choices: Mapping[str, str]) -> Iterator[str]:
    """Yield banner lines that explain a large run's memory use; nothing for a small run.

    Each line names the components that force the run to hold all client updates at once, or extra
    client states. `choices` has the chosen option of each config group.
    """
    from rich.filesize import decimal

    sim = job.simulation
    cohort_size = ceil(sim.participation * len(sim.clients))
    if not isinstance(sim, Simulation) or not is_too_large_to_stack(cohort_size, len(sim.start)):
        return
    is_streamed = job.engine is None and (can_stream_groups(sim) or can_shard_clients(sim))
    runtime = [] if is_streamed else [f"runtime={choices['runtime']}"]
    if not has_synchronous_rounds(sim):
        readers = ["timing=asynchronous"]
        runtime = []
    else:
        readers = list_individual_update_readers(sim) + runtime
    if readers:
        yield (
            f"memory: a round holds the updates of all {cohort_size:,} clients"
            f" ({decimal(cohort_size * sim.start.nbytes)} and copies), for {', '.join(readers)}"
        )
    best = [] if sim.keep_best is None else ["checkpoint.best"]
    callbacks = [f"the callback {name}" for name in list_snapshot_keeping_callbacks(job.callbacks)]
    state_bytes = sum(tensor.nbytes for tensor in leaves(sim.init_client_state()))
    if state_bytes and (readers := list_old_state_readers(sim) + callbacks + best + runtime):
        yield (
            f"memory: a round also holds earlier states of its clients"
            f" ({decimal(cohort_size * state_bytes)}), for {', '.join(readers)}"
        )
    if state_bytes and callbacks and can_shard_clients(sim):
        yield f"memory: every process holds the states of all clients, for {', '.join(callbacks)}"


def _format_headline(job: Job, choices: Mapping[str, str]) -> str:
    """Return a line on what a run trains, and where; `choices` has a phrase for each group."""
    sim = job.simulation
    split = choices["partition"]
    strategy = choices["strategy"]
    strategy += f" with {inner}" if (inner := choices.get("inner")) else ""
    strategy += "".join(f", {x} {choices[x]}" for x in LINKS if choices[x] != "identity")
    loss = f", loss {choices['loss']}" if choices.get("loss", "auto") != "auto" else ""
    held_out = [] if sim.client_test is None else sim.client_test.rows
    tests = f", {sum(map(len, held_out)):,} to test the clients" if held_out else ""
    if isinstance(sim, Simulation):
        note = PERSONALIZATION_NOTE if sim.has_personal and not held_out else ""
        parameters = format_count(len(sim.start), "parameter", ",")
    else:
        note = "; each client keeps its own model" * sim.keeps_models
        parameters = format_count(sim.num_trained_parameters, "parameter", ",")
        if sim.model is None:
            parameters += " on client 0"
    length = format_count(sim.rounds, "round")
    if sim.max_steps is not None:
        length = f"{format_count(sim.max_steps, 'local step')} in at most {length}"
    if budget := find_budget(sim.goal):
        length = f"until {budget} or {length}"
    attack = get_attack(sim) if isinstance(sim, Simulation) else sim.protocol.attack
    if isinstance(attack, NoAttack):
        note += f"; all clients are honest, and metrics over clients leave out {attack.names}"
    elif attack is not None:
        note += f"; {choices.get('attack', type(attack).__name__)} by {attack.names}"
    examples = format_count(int(sim.clients.held_mask.sum()), "example", ",")
    return (
        f"{choices['dataset']} ({examples}{tests}), {choices['model']} ({parameters}){loss},"
        f" {format_count(len(sim.clients), 'client')} by {split}, {strategy},"
        f" {_describe_period(sim.period)}, {length}{note};"
        f" {describe_devices(sim, job.engine.plan_node_devices(sim) if job.engine else ())}"
    )


def _describe_period(period: Period) -> str:
    """Return the number of local steps between two synchronizations, as text."""
    if isinstance(period, ConstantPeriod):
        return f"H={period.period}"
    if isinstance(period, Epochs):
        is_drawn = period.max_epochs is not None and find_method_owner_with_mixin(
            period, "steps", DrawsEpochs
        )
        most = f" to {period.max_epochs}" if is_drawn else ""
        return f"{period.epochs:g}{most} local epoch{'s' * (period.epochs != 1 or bool(most))}"
    if isinstance(period, PeriodWrapper):
        return f"{'' if isinstance(period, Grace) else 'up to '}{_describe_period(period.within)}"
    if isinstance(period, Divided):
        return f"H={period.period} over {format_count(period.parts, 'round')}"
    if not isinstance(period, SwitchPeriod):
        return str(period)
    first = f" (at first {period.before})" if period.at else ""
    return f"H={period.after}{first}"
