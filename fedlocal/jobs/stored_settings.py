"""Decide whether a command describes a stored run, and give it that run's settings.

A run stores its final settings, in which the data and the build have replaced defaults such as
`K`. A command has a setting of the run if it gives the final value, or the same value as the run's
own command with the files that it read. So neither a new default of fedlocal nor another spelling
makes another run.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import cached_property
from math import inf
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.jobs.provenance import (
    SITE_REPORTED_KEYS,
    TARGET,
    has_rounds,
    is_same_setting,
    load_origin,
)
from fedlocal.migrations import read_stored
from fedlocal.migrations.rules import SPLIT_RULE, has_all_keys
from fedlocal.migrations.settings import restore_default_interval
from fedlocal.report.plan import LENGTH_KEYS
from fedlocal.rounds.evaluations.columns import infer_higher_is_better
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.settings.compose import ComposedConfig, compose_overrides
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.hydra_state import imitate_job
from fedlocal.settings.known_keys import (
    BY_STEPS_KEY,
    DECAY_STEPS_KEY,
    DEFAULT_HORIZONS,
    INTERVAL_BY_COST,
    INTERVAL_KEY,
    MATCHED_JOBS,
    PUBLISHED_RECORD_KEY,
    Role,
    has_role,
    is_builtin_target,
    is_default_interval,
    is_primary_key,
    list_keys,
    read_interval_share,
)
from fedlocal.settings.named_clients import (
    CSV_TARGET,
    DATA_DERIVED_KEY,
    NATURAL_TARGET,
    pop_data_derived_settings,
    use_natural_partition,
)
from fedlocal.settings.overrides import (
    STORED_RUN_KEY,
    STRICT_KEY,
    delete_key,
    flatten_unresolved,
    format_override_value,
    has_key,
    is_under_any_key,
    override_key,
    quote_for_hydra,
    select_value,
)
from fedlocal.settings.protocol import record_changes_from_paper
from fedlocal.settings.unused_settings import check_dotted_keys, find_unused_lr_and_step_settings
from fedlocal.utils.files.run_layout import CHECKPOINT, ORIGIN, PREPARATION, STATE, SUMMARY
from fedlocal.utils.flat_config import flatten, is_non_cpu_device_setting, uses_differential_privacy
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import get_logger, silence_warnings

log = get_logger(__name__)

# The keys that say where a run ends, or for which jobs a baseline does.
END_KEYS = (*LENGTH_KEYS, "stop_at_steps", "goal", MATCHED_JOBS)
_LENGTH_REFERENCE = re.compile(r"\$\{(rounds|steps)}")
# An extended run keeps the rounds for which its noise was calibrated.
_PRIVATE_ROUNDS = "privacy.rounds"
_FITTED_HORIZONS = (*DEFAULT_HORIZONS, BY_STEPS_KEY, DECAY_STEPS_KEY)
# Keys and groups in which the build replaces null or auto.
_OPEN = (
    "K", "batch_order", "stop_at_steps", "dataset", "model", "evaluate", "goal",
    "runtime.supernodes",
)  # fmt: skip
# References whose values the build or the moment decides.
_DERIVED = re.compile(r"\$\{(rounds|steps|K)}|(default_\w+|goal_metric|now|hydra):")
_FROM_DATA = "from the data"
# The value of a key that a configuration lacks.
_NONE = "none"


def resolve_settings(cfg: DictConfig, num_clients: int) -> dict[str, Any]:
    """Return the settings of a composed run by dotted key, before its data are loaded.

    `num_clients` stands in for a `K` that the data decide. A reference stays as it is written if it
    cannot be resolved yet, or gives the time.
    """
    open_keys = {*cfg.get(DATA_DERIVED_KEY, ()), *["K"] * (cfg.K is None)}
    if "K" in open_keys:
        cfg = deepcopy(cfg)
        cfg.K = num_clients
    left_out = (*open_keys, DATA_DERIVED_KEY, PUBLISHED_RECORD_KEY, STRICT_KEY)
    settings = dict[str, Any].fromkeys(open_keys, _FROM_DATA)
    with imitate_job(cfg):
        for key, written in flatten_unresolved(cfg).items():
            if not is_under_any_key(key, left_out):
                is_reference = "${" in str(written) and "${now:" not in str(written)
                value = select_value(cfg, key, written) if is_reference else written
                settings |= flatten({key: value})
    return settings


def read_stated_settings(
    overrides: Sequence[str], places: Sequence[str], num_clients: int
) -> dict[str, Any] | None:
    """Return `resolve_settings` for a command; None if it is invalid."""
    with suppress(ConfigError), silence_warnings():
        return resolve_settings(compose_overrides([*overrides, *places]).cfg, num_clients)


def locate_stored_run(folder: Path) -> str:
    """Return the override with which a job reads the user's files as a stored run has read them."""
    return f"+{STORED_RUN_KEY}={quote_for_hydra((folder / ORIGIN).absolute())}"


class StoredRun:
    """The settings of a run that has started.

    Attributes:
        folder: Its folder.
        origin: Its stored provenance.
        final: Its final settings, by dotted key.
    """

    def __init__(self, folder: Path, places: Sequence[str]) -> None:
        """Read a run; `places` are the overrides of Hydra that locate the present config files."""
        self.folder = folder
        self.origin = load_origin(folder)
        self.final = flatten(self.origin.config)
        self._places = places

    @cached_property
    def stated(self) -> Mapping[str, Any]:
        """What the run's own command and files give today; `final` if they are invalid now."""
        places = [*self._places, locate_stored_run(self.folder)]
        return read_stated_settings(self.origin.overrides, places, self.final["K"]) or self.final

    def list_changes(self, job: ComposedConfig, present: Mapping[str, Any]) -> list[str]:
        """Return the keys in which a job with the settings `present` differs from the run."""
        written = flatten_unresolved(job.cfg)
        # The run's own command says nothing on a newly typed value, or on an earlier environment.
        known = {one.lstrip("+") for one in self.origin.overrides}
        new = [override_key(one) for one in job.overrides if one.lstrip("+") not in known]
        if not job.is_resumed:
            new += [key for key, value in written.items() if "${oc.env:" in str(value)]

        def is_same(key: str) -> bool:
            value = present.get(key, _NONE)
            return is_same_setting(key, self.final.get(key, _NONE), value) or (
                key not in new and is_same_setting(key, self.stated.get(key, _NONE), value)
            )

        changes = [key for key in {**self.stated, **present} if not is_same(key)]
        if any(key in changes for key in LENGTH_KEYS):
            # The build fits these to the length, also where their stated values stay.
            changes += [key for key, one in written.items() if _LENGTH_REFERENCE.search(str(one))]
        unread = find_unused_lr_and_step_settings(job.cfg)
        is_kept = _PRIVATE_ROUNDS not in new
        return [
            key
            for key in dict.fromkeys(changes)
            if key not in unread and not (is_kept and key == _PRIVATE_ROUNDS)
        ]

    def count_shared_rounds(self, own: DictConfig, job: DictConfig) -> int:
        """Return the run's rounds if a job that ends elsewhere would begin with them; else 0.

        `own` is the configuration that the run's command gives. An unfinished run counts with all
        the rounds that it may have.
        """
        # The noise of a private run depends on its length.
        is_private = uses_differential_privacy(self.origin.config)
        if is_private or not (self.folder / CHECKPOINT / STATE).is_file():
            return 0
        end = {
            "round": self.final["rounds"],
            "local_steps": own.steps if own.stop_at_steps else inf,
        }
        if (self.folder / SUMMARY).is_file():
            end = read_stored("summary", self.folder / SUMMARY)
        # A stated number of steps replaces the default number of rounds.
        limits = {"local_steps": job.steps} if job.stop_at_steps else {}
        if not (limits and OmegaConf.is_interpolation(job, "rounds")):
            limits["round"] = select_value(job, "rounds", 0)
        before, goal = select_value(own, "goal", {}), select_value(job, "goal", {})
        changed = {key for key in goal if goal[key] != before.get(key)}
        if is_farther_target(before, goal):
            changed.discard("target")
        if 0 < (before["patience"] or 0) <= (goal["patience"] or 0):
            changed.discard("patience")
        has_goal = goal["target"] is not None or goal["patience"] is not None
        is_exact = (
            not (changed or end.get("divergence"))
            and all(end[key] <= limit for key, limit in limits.items())
            and _describe_interval(own, has_goal) == _describe_interval(job, has_goal)
            # Every run evaluates its last round, which a longer one might not.
            and end["round"] % (self.final[INTERVAL_KEY] or 1) == 0
        )
        return end["round"] if is_exact else 0


def is_farther_target(before: Mapping[str, Any], goal: Mapping[str, Any]) -> bool:
    """Return whether a run reaches the target of `goal` no sooner than that of `before`."""
    metric = str(goal["metric"] or "test_accuracy")
    rises = {"max": True, "min": False}.get(goal["mode"], infer_higher_is_better(metric))
    rises = True if metric in COST_FIELDS else rises
    if None in (rises, before["target"], goal["target"]):
        return False
    return goal["target"] > before["target"] if rises else goal["target"] < before["target"]


def _describe_interval(cfg: DictConfig, has_goal: bool) -> object:
    """Return a value that is equal for two lengths of a job if their evaluations are."""
    written = str(flatten_unresolved(cfg)[INTERVAL_KEY])
    if has_goal and is_default_interval(written):
        return None
    rounds = select_value(cfg, "rounds", 0) * read_interval_share(written)
    return rounds if INTERVAL_BY_COST in written else select_value(cfg, INTERVAL_KEY)


def select_fixed_keys(keys: Sequence[str]) -> list[str]:
    """Return the keys that may not change when a run is resumed."""
    return [key for key in keys if not has_role(key, Role.FREE)]


def select_fixed_overrides(overrides: Sequence[str]) -> frozenset[str]:
    """Return the overrides that may not change when a run is resumed, without their plus signs."""
    return frozenset(
        one.lstrip("+")
        for one in overrides
        if select_fixed_keys([override_key(one)])
        and not is_non_cpu_device_setting(override_key(one), one.partition("=")[2])
    )


def load_stored_settings(job: ComposedConfig, folder: Path) -> list[str] | None:
    """Give a job the settings of the run in its folder, apart from those that it may change.

    Returns:
        The changes of `job.cfg` as overrides; None if the folder holds no run with its settings.

    Raises:
        ConfigError: The job would change a run that it resumes, or the length of its schedule.
    """
    cfg = job.cfg
    try:
        run = StoredRun(folder, job.places) if (folder / ORIGIN).is_file() else None
        check_dotted_keys(cfg, {*map(override_key, job.overrides), *(run.final if run else ())})
    except ValueError as error:
        raise ConfigError(str(error)) from error
    if run is None:
        return None
    present = resolve_settings(cfg, run.final["K"])
    changes = run.list_changes(job, present)
    if fixed := select_fixed_keys(changes):
        _refuse_changes(run, job, fixed)
        return None

    written = flatten_unresolved(cfg)
    lines = _pin_partition(cfg, run.final)
    deleted = _list_added_keys(cfg, run)
    for key in deleted:
        delete_key(cfg, key)
    values = _select_kept_values(cfg, run, changes)
    loaded = {key: values[key] for key in _FITTED_HORIZONS if key in values}
    if INTERVAL_BY_COST in (formula := str(written.get(INTERVAL_KEY))):
        # The build would replace the formula, also where it gives the stored value.
        cfg.evaluate.every = values.get(INTERVAL_KEY) or restore_default_interval(
            formula, run.origin.versions["fedlocal"]
        )
    # A stored value may differ from the setting that it refers to.
    for key, value in [*values.items()] * 2:
        if key in loaded or not _is_stored_value(cfg, key, value):
            loaded[key] = value
            OmegaConf.update(cfg, key, value, merge=False, force_add=True)
    lines |= {key: f"{key}={format_override_value(value)}" for key, value in loaded.items()}
    lines |= {key: f"~{key}" for key in deleted}

    # The build has replaced the values that are not stated, so they are no news.
    stated = []
    for key in loaded:
        value = written.get(key, _NONE)
        is_open = value in (None, "auto") and is_under_any_key(key, _OPEN)
        if not (key in _FITTED_HORIZONS or is_open or _DERIVED.search(str(value))):
            stated.append(key)
    if news := [*(key for key in stated if written.get(key) != loaded[key]), *deleted]:
        legend = "; ~ marks a key that it does not have" * bool(deleted)
        kept = " ".join(lines[key] for key in news)
        log.warning("%s keeps %s, as it did at its start%s", folder, kept, legend)
        record_changes_from_paper(cfg, {key: lines[key] for key in news})
    has_split = has_rounds(folder) or uses_differential_privacy(cfg)
    if SPLIT_RULE in run.origin.superseded_rules and has_split:
        # It imports torch, which help and completion do not need.
        from fedlocal.builders.partition import add_stored_partition

        add_stored_partition(cfg, folder)
    return [*lines.values()]


def _is_stored_value(cfg: DictConfig, key: str, value: Any) -> bool:
    """Return whether a key has a stored value, as a checkpoint's digest sees it: 1 is not 1.0."""
    present = select_value(cfg, key, _NONE)
    return repr(present) == repr(value) or (
        present != value and is_same_setting(key, value, present)
    )


def _refuse_changes(run: StoredRun, job: ComposedConfig, keys: Sequence[str]) -> None:
    """Raise ConfigError if a job cannot continue a run that has rounds.

    Other differences are left to the comparison of the final settings, which the build may remove.
    """
    if not has_rounds(run.folder):
        return
    stored = {key: f"{key}={format_override_value(run.final.get(key))}" for key in keys}
    added = select_fixed_overrides(job.overrides) - select_fixed_overrides(run.origin.overrides)
    causes = sorted(x for x in added if any(is_under_any_key(k, [override_key(x)]) for k in keys))
    written = flatten_unresolved(job.cfg)
    if not causes and any(_LENGTH_REFERENCE.search(str(written.get(key))) for key in keys):
        raise ConfigError(
            f"{run.folder} cannot change its length, on which a schedule depends. Start the run"
            " again in another folder, or keep the schedule of the first length with"
            f" {' '.join(map(quote_argument, stored.values()))}"
        )
    if job.is_resumed:
        first = stored.get(override_key(causes[0]) if causes else "", stored[keys[0]])
        raise ConfigError(
            f"{' '.join(causes) or keys[0]} would change the resumed run (it has {first});"
            f" besides resume= only {', '.join(list_keys(Role.FREE))} and the device of another"
            " GPU may be given"
        )


def _select_kept_values(cfg: DictConfig, run: StoredRun, changes: Sequence[str]) -> dict[str, Any]:
    """Return the stored values that a resumed run keeps: all that follow from none of `changes`."""
    derived = [*changes, STRICT_KEY, "checkpoint.keep", "baselines"]
    if any(key.startswith("goal.") for key in changes):
        derived += ["goal", INTERVAL_KEY]
    if "dataset.own_client" in run.final:
        derived += SITE_REPORTED_KEYS
    if run.final["batch_order"] == "epoch" and cfg.batch_order == "auto":
        # Only `auto` accepts the loader of a `Method`.
        derived.append("batch_order")
    derived += [key for key in find_unused_lr_and_step_settings(cfg) if "." not in key]
    has_same_length = not any(key in changes for key in (*LENGTH_KEYS, "stop_at_steps"))
    # A dotted key of a file had no effect.
    stored = flatten({key: value for key, value in run.origin.config.items() if "." not in key})
    return {
        key: value
        for key, value in stored.items()
        if not is_under_any_key(key, derived) and not is_non_cpu_device_setting(key, value)
        if not has_role(key, Role.FREE) or (has_same_length and has_key(cfg, key))
    }


def _list_added_keys(cfg: DictConfig, run: StoredRun) -> list[str]:
    """Return the components and arguments that a stored run did not have.

    A run of an early release keeps the new arguments of a built-in component, for which no
    migration gives a value.
    """
    config = run.origin.config
    is_complete = has_all_keys(run.origin.versions["fedlocal"])
    added = [one for one in map(str, cfg) if one not in config and has_key(cfg, f"{one}.{TARGET}")]
    stored = OmegaConf.create(config)
    for key, target in run.final.items():
        group, _, name = key.rpartition(".")
        if name != TARGET or not has_key(cfg, key):
            continue
        is_builtin = is_builtin_target(target)
        if (
            is_complete
            or not is_builtin
            or not is_same_setting(key, target, select_value(cfg, key))
        ):
            names = OmegaConf.select(cfg, group).keys() - OmegaConf.select(stored, group).keys()
            added += [f"{group}.{one}" for one in sorted(names) if not is_primary_key(group, one)]
    references = str(flatten_unresolved(cfg))
    return [key for key in select_fixed_keys(added) if f"${{{key}}}" not in references]


def _pin_partition(cfg: DictConfig, stored: Mapping[str, Any]) -> dict[str, str]:
    """Keep the data from choosing the partition and `K` again; return equivalent overrides."""
    open_keys = pop_data_derived_settings(cfg)
    scheme = f"partition.{TARGET}"
    lines = dict[str, str]()
    if cfg.K is None or "K" in open_keys:
        cfg.K = stored["K"]
        lines["K"] = f"K={cfg.K}"
    if "partition" in open_keys and stored.get(scheme) == NATURAL_TARGET:
        use_natural_partition(cfg)
    elif "partition" in open_keys:
        lines[scheme] = f"{scheme}={OmegaConf.select(cfg, scheme)}"
    return lines


def read_stored_preprocessing(cfg: DictConfig, folder: Path) -> str | None:
    """Return, as JSON, the table preprocessing of a run that continues from its checkpoint.

    The result is None for other data, and if the file is missing or has no layouts.
    """
    # Help and completion import this file, and need no torch.
    from fedlocal.data.tables.preparation import read_table_preprocessing
    from fedlocal.runs.checkpoints.checkpoint import has_checkpoint

    path = folder / PREPARATION
    is_table = cfg.dataset.get(TARGET) == CSV_TARGET
    if not (is_table and path.is_file() and has_checkpoint(folder / CHECKPOINT)):
        return None
    try:
        preprocessing = read_table_preprocessing(path)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    return preprocessing.to_json() if preprocessing.layouts else None
