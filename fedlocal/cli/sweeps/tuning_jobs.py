"""Divide a grid with `tune=` into cells, and list the tuning jobs of their candidates."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from omegaconf import DictConfig, ListConfig, OmegaConf

from fedlocal.cli.sweeps.jobs import has_numbered_folders
from fedlocal.cli.sweeps.keys import is_personalized
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.report.settings import format_setting_value
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.key_roles import (
    BASELINES,
    LENGTH_KEYS,
    MATCHED_JOBS,
    SCHEDULE_KEYS,
    TUNE_KEYS,
)
from fedlocal.settings.overrides import is_under_any_key, override_key, parse_override, select_value
from fedlocal.settings.per_strategy import parse_strategy_setting
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.files.run_layout import TUNING
from fedlocal.utils.spelling import to_stored_spelling

FIRST_TUNING_SEED = 1_000_000
LOCAL_ONLY = BASELINES[1]
# Keys in which repetitions differ. Choosing among them would choose luck.
_REPEAT_KEYS = ("seed", "dataset.fold", "dataset.held_out")


class Candidate(NamedTuple):
    """One combination of the tuned values in a cell.

    Attributes:
        values: The value of each tuned key.
        final_jobs: Its jobs with the stated seeds.
        tuning_jobs: Its jobs with the tuning seeds; none if it is the cell's only candidate.
    """

    values: dict[str, str]
    final_jobs: list[Overrides]
    tuning_jobs: list[Overrides]


class GridCell(NamedTuple):
    """The jobs of a grid that differ only in the tuned keys and the seed.

    Attributes:
        overrides: The overrides that they share.
        candidates: Its candidates, in the order of the grid.
        metric: The validation metric that decides; None for the accuracy, or else the loss.
        target: Its `goal.target`, if it has one and several candidates.
    """

    overrides: list[str]
    candidates: list[Candidate]
    metric: str | None
    target: float | None


def read_tuned_keys(sweep: Sweep) -> list[str]:
    """Return the keys of `tune=`; [] for a plain sweep.

    Raises:
        ConfigError: The keys cannot be tuned, or the folder holds a sweep that tunes others.
    """
    overrides = sweep.parse_overrides()
    swept = [get_setting_key(str(one.input_line)) for one in overrides if one.is_sweep_override()]
    if any(key in swept for key in TUNE_KEYS):
        raise ConfigError(
            "tune and tune_seeds cannot be swept; for several keys, write tune=[lr,H]"
        )
    stated = sweep.cfg.get("tune")
    listed = stated if isinstance(stated, ListConfig) else [stated] * bool(stated)
    if not (keys := [*dict.fromkeys(to_stored_spelling(str(key)) for key in listed)]):
        if (sweep.folder / TUNING).exists():
            raise ConfigError(
                f"{sweep.folder} holds a tuned sweep, whose reports show only chosen values; give"
                " its tune= again, or another hydra.sweep.dir"
            )
        return []
    for key in keys:
        if key in _REPEAT_KEYS or key.endswith(".seed"):
            raise ConfigError(f"tune={key} would choose the luckiest repetition; tune a setting")
        if not any(is_under_any_key(one, [key]) for one in swept):
            raise ConfigError(
                f"tune={key} needs values to choose from, and {key} is not swept"
                f"{did_you_mean(key, swept)}; list them, as in lr=0.03,0.1,0.3 tune=lr"
            )
    if type(count := sweep.cfg.tune_seeds) is not int or count < 1:
        raise ConfigError(f"tune_seeds must be a number of seeds >= 1, got {count}")
    if not has_numbered_folders(sweep):
        raise ConfigError("tune= numbers the folders of its jobs; leave hydra.sweep.subdir out")
    return keys


def list_cells(sweep: Sweep, jobs: Sequence[Overrides], keys: Sequence[str]) -> list[GridCell]:
    """Return the cells of a grid's jobs.

    Raises:
        ConfigError: A cell cannot be tuned.
    """
    seeds = [f"seed={FIRST_TUNING_SEED + index}" for index in range(sweep.cfg.tune_seeds)]
    if stated := sorted({one for job in jobs for one in job} & {*seeds}):
        raise ConfigError(f"{stated[0]} is a tuning seed; the final runs need fresh ones")
    grid = dict[tuple[str, ...], dict[tuple[str, ...], list[Overrides]]]()
    for job in jobs:
        tuned = tuple(one for one in job if is_under_any_key(get_setting_key(one), keys))
        # The length of a baseline follows from the seed of its job.
        derived = (*LENGTH_KEYS, *SCHEDULE_KEYS) * (MATCHED_JOBS in map(override_key, job))
        shared = _drop_keys(job, ["seed", *keys, *derived])
        grid.setdefault((*shared,), {}).setdefault(tuned, []).append(job)
    cells = list[GridCell]()
    for shared, finals in grid.items():
        candidates = [Candidate(_read_values(tuned), own, []) for tuned, own in finals.items()]
        # A job that cannot be composed reports its error.
        cfg = sweep.compose_job(candidates[0].final_jobs[0]) if len(finals) > 1 else None
        changes, metric = _replace_test_scores(cfg) if cfg else ([], None)
        for candidate in candidates * (len(finals) > 1):
            kept = _drop_keys(candidate.final_jobs[0], ["seed", *map(override_key, changes)])
            candidate.tuning_jobs.extend([*kept, seed, *changes] for seed in seeds)
        target = select_value(cfg, "goal.target") if cfg else None
        cells.append(GridCell([*shared], candidates, metric, target))
    return cells


def _replace_test_scores(cfg: DictConfig) -> tuple[list[str], str | None]:
    """Return the overrides that make a job a tuning job, and the metric that it states.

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
    if is_local:
        metrics = {key: f"client_{one.partition('_')[2]}_mean" for key, one in metrics.items()}
    changes |= metrics | ({"goal.stop": "true"} if has_target else {})
    metric = metrics.get("goal.metric") or metrics.get("checkpoint.best")
    return [f"{key}={value}" for key, value in changes.items()], metric


def _to_validation_metric(key: str, metric: str) -> str:
    part, _, name = metric.partition("_")
    if part not in ("test", "validation"):
        raise ConfigError(
            f"tune= chooses on validation data, and {key}={metric} has no validation form; give a"
            " metric that begins with test_ or validation_"
        )
    return f"validation_{name}"


def get_setting_key(override: str) -> str:
    """Return the key that an override sets, also if it does so for one strategy."""
    setting = parse_strategy_setting(override)
    return to_stored_spelling(setting.key if setting else override_key(override))


def _drop_keys(job: Overrides, keys: Sequence[str]) -> list[str]:
    return [one for one in job if not is_under_any_key(get_setting_key(one), keys)]


def _read_values(overrides: Overrides) -> dict[str, str]:
    """Return the values of some overrides, as a report prints them."""
    values = {get_setting_key(one): parse_override(one).value() for one in overrides}
    return {key: format_setting_value(value) for key, value in values.items()}
