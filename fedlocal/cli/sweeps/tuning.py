"""Run a sweep with `tune=`: the tuning jobs, the choice in each cell, and the final jobs."""

from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

from hydra.plugins.launcher import Launcher
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.failures import print_notice, read_failed_jobs
from fedlocal.cli.sweeps.jobs import JobFolders
from fedlocal.cli.sweeps.keys import is_personalized, read_job_value
from fedlocal.cli.sweeps.launch import launch_work, save_sweep_record
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.report.analysis.tuning import choose_candidate
from fedlocal.report.choices import Choice, Trial
from fedlocal.report.plan import Candidate, Cell, Plan
from fedlocal.report.settings import format_setting_value
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import BASELINES, LENGTH_KEYS, MATCHED_JOBS, SCHEDULE_KEYS
from fedlocal.settings.overrides import (
    is_under_any_key,
    override_key,
    parse_override,
    select_value,
)
from fedlocal.settings.per_strategy import get_setting_key
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.outputs import show_lines
from fedlocal.utils.text import format_count

FIRST_TUNING_SEED = 1_000_000
LOCAL_ONLY = BASELINES[1]
# Keys in which repetitions differ. Choosing among them would choose luck.
_REPEAT_KEYS = ("seed", "dataset.fold", "dataset.held_out")


class _CandidateJobs(NamedTuple):
    """One combination of the tuned values in a cell.

    Attributes:
        values: The value of each tuned key.
        final_jobs: Its jobs with the stated seeds.
        tuning_jobs: Its jobs with the tuning seeds; none if it is the cell's only candidate.
    """

    values: dict[str, str]
    final_jobs: list[Overrides]
    tuning_jobs: list[Overrides]


# A cell of the plan, and the jobs of its candidates.
_Cells = Sequence[tuple[Cell, list[_CandidateJobs]]]


def run_tuned_sweep(
    sweep: Sweep,
    launcher: Launcher,
    plan: Plan,
    folders: JobFolders,
    jobs: Sequence[Overrides],
    typed: set[Overrides],
) -> None:
    """Choose the tuned values in each cell of a plan, and run its `jobs` with those values."""
    _check_tuned_keys(plan, sweep.plan.tuned if sweep.plan else [])
    cells = [*_list_cells(sweep, plan, folders, jobs)]
    candidates = [one for _, own in cells for one in own]
    trials = [job for one in candidates for job in one.tuning_jobs]
    typed = typed.union(*(x.tuning_jobs for x in candidates if typed.intersection(x.final_jobs)))
    if sweep.cfg.checkpoint.strict:
        # Stop before the tuning jobs if an edit would stop the final ones.
        folders.resolve_stale_runs({*map(folders.get, [*trials, *jobs])})
    work = folders.assign(trials, typed)
    # Jobs are named by their seeds too.
    grid = [*jobs, *([*jobs[0], f"seed={FIRST_TUNING_SEED + at}"] for at in range(plan.tune_seeds))]
    save_sweep_record(sweep, plan, grid)
    for cell, own in cells:
        _list_candidates(cell, own, folders)
        if {*cell.tuning_runs}.isdisjoint(work.pending):
            _choose(sweep, plan, folders, cell)
    plan.replace_cells([cell for cell, _ in cells])
    if trials:
        count = format_count(len({*work.numbers}), "job")
        show_lines([f"Tuning {' and '.join(plan.tuned)}: {count}", *work.lines])
        launch_work(sweep, launcher, plan, folders, work)

    failed = {int(number) for _, number in read_failed_jobs(sweep.folder)}
    chosen = set[Overrides]()
    for cell, own in cells:
        if cell.choice is None or failed.intersection(cell.tuning_runs):
            if reason := _choose(sweep, plan, folders, cell, failed):
                settings = " ".join(x for x in cell.overrides if override_key(x) != MATCHED_JOBS)
                print_notice(f"no value is chosen{f' for {settings}' * bool(settings)}, {reason}")
        if cell.choice is not None:
            chosen.update(next(x.final_jobs for x in own if x.values == cell.choice.best.values))
    # In the order of a plain sweep.
    finals = [*dict.fromkeys([*(job for job in jobs if job in chosen), *sorted(chosen, key=list)])]
    work = folders.assign(finals, typed)
    for cell, own in cells:
        _list_candidates(cell, own, folders)
    plan.replace_cells([cell for cell, _ in cells])
    show_lines(
        [f"Final runs: {format_count(len({*work.numbers}), 'job')}", *work.lines] * bool(finals)
    )
    launch_work(sweep, launcher, plan, folders, work)


def _check_tuned_keys(plan: Plan, earlier: Sequence[str]) -> None:
    """Raise ConfigError unless the newly tuned keys are settings with several values."""
    values = dict[str, set[str | None]]()
    for key, texts in (one for block in plan.blocks for one in block.values.items()):
        values.setdefault(get_setting_key(key), set()).update(texts)
    swept = [key for key, texts in values.items() if len(texts) > 1]
    for key in (key for key in plan.tuned if key not in earlier):
        if key in _REPEAT_KEYS or key.endswith(".seed"):
            raise ConfigError(f"tune={key} would choose the luckiest repetition; tune a setting")
        if not any(is_under_any_key(one, [key]) for one in swept):
            raise ConfigError(
                f"tune={key} needs values to choose from, and {key} is not swept"
                f"{did_you_mean(key, swept)}; list them, as in lr=0.03,0.1,0.3 tune=lr"
            )


def _list_cells(
    sweep: Sweep, plan: Plan, folders: JobFolders, jobs: Sequence[Overrides]
) -> Iterator[tuple[Cell, list[_CandidateJobs]]]:
    """Yield the cells of a plan's jobs, in which every candidate has every seed.

    Raises:
        ConfigError: A cell cannot be tuned.
    """
    seeds = [f"seed={FIRST_TUNING_SEED + index}" for index in range(plan.tune_seeds)]
    if stated := sorted({one for job in jobs for one in job} & {*seeds}):
        raise ConfigError(f"{stated[0]} is a tuning seed; the final runs need fresh ones")
    grid = dict[object, tuple[list[str], dict[Overrides, dict[Overrides, Overrides]]]]()
    for job in jobs:
        # The length of a baseline follows from the seed of its job.
        derived = (*LENGTH_KEYS, *SCHEDULE_KEYS) * (MATCHED_JOBS in map(override_key, job))
        shared = _drop_keys(job, ["seed", *plan.tuned, *derived])
        _, finals = grid.setdefault(folders.matcher.identify(shared), (shared, {}))
        finals.setdefault(_select_keys(job, plan.tuned), {}).setdefault(
            _select_keys(job, ["seed"]), job
        )
    for shared, finals in grid.values():
        by_seed = {seed: job for own in finals.values() for seed, job in own.items()}
        keys = dict.fromkeys(get_setting_key(one) for tuned in finals for one in tuned)
        candidates = list[_CandidateJobs]()
        for tuned, own in finals.items():
            every = [own.get(x) or (*_drop_keys(by_seed[x], plan.tuned), *tuned) for x in by_seed]
            values = {get_setting_key(one): parse_override(one).value() for one in tuned}
            if keys.keys() - values.keys() and (cfg := sweep.compose_job(every[0])):
                values = {key: values.get(key, read_job_value(sweep, cfg, key)) for key in keys}
            texts = {key: format_setting_value(value) for key, value in values.items()}
            if all(one.values != texts for one in candidates):
                candidates.append(_CandidateJobs(texts, every, []))
        # A job that cannot be composed reports its error.
        cfg = sweep.compose_job(candidates[0].final_jobs[0]) if candidates[1:] else None
        changes, metric = _replace_test_scores(cfg, plan.target) if cfg else ([], None)
        for candidate in candidates * (len(candidates) > 1):
            kept = _drop_keys(candidate.final_jobs[0], ["seed", *map(override_key, changes)])
            candidate.tuning_jobs.extend((*kept, seed, *changes) for seed in seeds)
        yield Cell(shared, [], metric=metric), candidates


def _replace_test_scores(cfg: DictConfig, later: dict[str, Any]) -> tuple[list[str], str | None]:
    """Return the overrides that make a job a tuning job, and the metric that decides.

    `later` is a goal that no job has.

    Raises:
        ConfigError: The job cannot be tuned.
    """
    strategy = cfg.hydra.runtime.choices.strategy
    if select_value(cfg, "privacy.epsilon") and select_value(cfg, "privacy.seed") is None:
        raise ConfigError(
            "tune= would spend the privacy budget again in every tuning run; tune on other"
            " people's examples, or in a simulation with privacy.seed"
        )
    if strategy != LOCAL_ONLY and is_personalized(cfg):
        raise ConfigError(
            f"tune= chooses on validation data, but the personalized models of strategy={strategy}"
            " are scored only on the clients' test examples; give it one value with"
            f" +per_strategy.{strategy}.KEY=VALUE"
        )
    changes = {"++dataset.validation_only": "true"}
    # The models of this baseline validate on examples that their clients hold out.
    is_local = strategy == LOCAL_ONLY
    if is_local or select_value(cfg, "evaluate.clients"):
        changes |= {"evaluate.clients": str(is_local).lower(), "evaluate.fine_tune_steps": "0"}
    goal: Any = OmegaConf.to_container(cfg.goal)
    stated = None if "${goal_metric:" in str(goal["metric"]) else select_value(cfg, "goal.metric")
    has_target = goal["target"] is not None and stated not in COST_FIELDS
    if has_target and goal["patience"] is None:
        stated = stated or "test_accuracy"
    selectors = {
        "checkpoint.best": select_value(cfg, "checkpoint.best"),
        "goal.metric": None if stated in COST_FIELDS else stated,
    }
    metrics = {key: _to_validation_metric(key, one) for key, one in selectors.items() if one}
    if later:
        late = later.get("metric") or selectors["goal.metric"] or "test_accuracy"
        metrics[""] = _to_validation_metric("goal.metric", late)
    if is_local:
        metrics = {key: f"client_{one.partition('_')[2]}_mean" for key, one in metrics.items()}
    metric = metrics.pop("", None) or metrics.get("goal.metric") or metrics.get("checkpoint.best")
    changes |= metrics | ({"goal.stop": "true"} if has_target else {})
    return [f"{key}={value}" for key, value in changes.items()], metric


def _to_validation_metric(key: str, metric: str) -> str:
    part, _, name = metric.partition("_")
    if part not in ("test", "validation"):
        raise ConfigError(
            f"tune= chooses on validation data, and {key}={metric} has no validation form; give a"
            " metric that begins with test_ or validation_"
        )
    return f"validation_{name}"


def _drop_keys(job: Overrides, keys: Sequence[str]) -> list[str]:
    return [one for one in job if not is_under_any_key(get_setting_key(one), keys)]


def _select_keys(job: Overrides, keys: Sequence[str]) -> Overrides:
    return tuple(one for one in job if is_under_any_key(get_setting_key(one), keys))


def _list_candidates(cell: Cell, candidates: Sequence[_CandidateJobs], folders: JobFolders) -> None:
    """Give a cell its candidates and its final runs, with the folders that their jobs have."""

    def list_numbers(jobs: Sequence[Overrides]) -> list[int]:
        return [one for one in dict.fromkeys(map(folders.get, jobs)) if one is not None]

    # Values that the method does not read share their runs.
    by_runs = dict[tuple[int, ...], Candidate]()
    for one in candidates:
        runs = list_numbers(one.tuning_jobs)
        by_runs.setdefault((*runs,), Candidate(one.values, runs, list_numbers(one.final_jobs)))
    cell.candidates = [*by_runs.values()]
    cell.select(cell.choice)


def _choose(
    sweep: Sweep, plan: Plan, folders: JobFolders, cell: Cell, failed: Collection[int] = ()
) -> str:
    """Make the choice in a cell; or return why there is none."""
    cell.select(None)
    runs = cell.tuning_runs
    if lacking := [one for one in runs if one in failed or not folders.matcher.is_finished(one)]:
        return (
            f"because tuning job {lacking[0]} has no result; repair it and resume, or take its"
            " value out with without.KEY=VALUE"
        )
    if difference := folders.matcher.describe_difference(runs):
        return f"because its tuning runs differ in more than the tuned keys: {difference}"
    has_one = len(cell.candidates) == 1
    only = Choice([Trial(cell.candidates[0].values)])
    cell.select(only if has_one else choose_candidate(sweep.folder, plan, cell))
    return ""
