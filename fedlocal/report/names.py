"""The names and units under which tables and figures show methods, settings and metrics."""

import re
import tomllib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache

from fedlocal.report.analysis.metrics import COSTS, METRICS, REGION_COSTS
from fedlocal.report.runs import FinishedRun
from fedlocal.report.settings import (
    NAME,
    STRATEGY,
    STRATEGY_TARGET,
    STRATEGY_VARIANT,
    Settings,
    build_labels_from_settings,
    count_combinations,
    shorten_keys,
)
from fedlocal.rounds.evaluations.columns import FILE_UNITS_SUFFIX
from fedlocal.settings.option_names import CUSTOM_OPTION
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.imports import INSTALL_ROOT

METRIC_LABELS = {
    **METRICS,
    **COSTS,
    **REGION_COSTS,
    "sim_seconds_to_target": "simulated seconds to target",
    "client_accuracy_mean": "accuracy of the clients",
    "client_accuracy_worst10": "accuracy of the worst 10%",
    "client_accuracy_best10": "accuracy of the best 10%",
    "auc": "AUC",
    "brier": "Brier score",
}
# Metrics that `--percent` converts; a column that ends in _n counts clients.
FRACTION_METRICS = re.compile(
    r"((best|test|validation|train|local|client)_(\w+_)?(accuracy|top_k|f1|precision|recall)"
    r"|accuracy|attack_success|sensitivity|specificity)"
    r"(_(mean|std|min|max|pooled|p\d+|worst10|best10))*"
)
# Last parts of keys that mislead by themselves.
AMBIGUOUS_KEYS = ("seed", "clients")
# The option of `strategy` that equals each variant.
VARIANTS = {
    ("fedopt", "adam"): "fedadam",
    ("fedopt", "yogi"): "fedyogi",
    ("fedopt", "adagrad"): "fedadagrad",
    ("fedopt", "sgd"): "fedavgm",
}


@dataclass(frozen=True)
class DisplayNames:
    """The display names and units of a report. Strategies are spelled as in their papers.

    Attributes:
        custom_labels: The `--label` text for a value of any setting, for a key, or for a metric.
        own_methods: The name of each of the user's strategies, by its import path.
        import_paths: The values of `strategy._target_` for each value of `strategy`.
        percent: Whether accuracies and similar fractions are shown in percent.
        time_kind: The word for `sim_seconds`: "simulated", or "measured" for real arrival times.
        standardized: The columns with errors of a standardized target.
    """

    custom_labels: Mapping[str, str] = field(default_factory=dict)
    own_methods: Mapping[str, str] = field(default_factory=dict)
    import_paths: Mapping[str, set[str]] = field(default_factory=dict)
    percent: bool = False
    time_kind: str = "simulated"
    standardized: frozenset[str] = frozenset()

    def format_value(self, key: str, text: str) -> str:
        """Return the display text of a setting's value."""
        if text in self.custom_labels or key not in (STRATEGY, STRATEGY_TARGET):
            return self.custom_labels.get(text, text)
        if (name := self.own_methods.get(path := self._find_path(text))) is None:
            return read_strategy_display_names().get(text, text)
        return self.custom_labels.get(path) or self.custom_labels.get(name, name)

    def format_keys(self, keys: Sequence[str]) -> dict[str, str]:
        """Return the display name of each key."""
        method_key = STRATEGY_TARGET if self.own_methods and STRATEGY not in keys else STRATEGY
        short = shorten_keys(keys) | {method_key: "method"}
        short |= {key: key for key in keys if short[key] in AMBIGUOUS_KEYS}
        labels = self.custom_labels
        return {key: labels.get(key) or labels.get(short[key], short[key]) for key in keys}

    def format_metric(self, key: str) -> str:
        """Return the display name of a metric or a cost."""
        name = get_metric_label(key)
        name = self.apply_time_kind(name) if key in METRIC_LABELS else name
        return self.custom_labels.get(key, name)

    def format_heading(self, metric: str, label: str = "") -> str:
        """Return a metric's name, or `label`, marked if it is standardized or in percent."""
        label = label or self.format_metric(metric)
        if metric in self.standardized:
            return f"{label} (standardized)"
        return label if self.get_display_factor(metric) == 1 else f"{label} (%)"

    def apply_time_kind(self, label: str) -> str:
        """Replace a leading "simulated" in a label with `time_kind`."""
        return re.sub("^simulated", self.time_kind, label)

    def get_display_factor(self, metric: str) -> int:
        """Return 100 if a metric is displayed in percent, and 1 otherwise."""
        return 100 if self.percent and FRACTION_METRICS.fullmatch(metric) else 1

    def format_metric_value(self, metric: str, level: float) -> str:
        """Return a value of a metric for a heading, such as "0.9" or "90%"."""
        return f"{level:g}" if self.get_display_factor(metric) == 1 else f"{100 * level:g}%"

    def format_settings(self, row: Settings, keys: Sequence[str], empty: str = "none") -> str:
        """Format `keys` as "name = value, ..."; `empty` replaces a missing value ("" omits it).

        >>> DisplayNames().format_settings({"K": "4", "partition.alpha": "1"}, ["partition.alpha"])
        'alpha = 1'
        """
        return ", ".join(self.format_each_setting(row, keys, empty))

    def format_each_setting(
        self, row: Settings, keys: Sequence[str], empty: str = "none"
    ) -> list[str]:
        """Return the parts "name = value" of `format_settings`."""
        (row,) = self.merge_method_keys([{key: row[key] for key in keys}])
        prefixes = self._build_key_prefixes([*row])
        values = {key: value or empty for key, value in row.items() if value or empty}
        return [prefixes[key] + self.format_value(key, value) for key, value in values.items()]

    def format_labels(self, rows: Sequence[Settings]) -> list[str]:
        """Return a display label for each row, made of the settings that distinguish the rows."""
        rows = self.merge_method_keys(rows)
        keys = sorted(rows[0], key=lambda key: key != STRATEGY)
        spelled = [{key: self.format_value(key, row[key]) for key in keys} for row in rows]
        prefixes = self._build_key_prefixes([k for k in keys if count_combinations(rows, [k]) > 1])
        return [one.replace("  ", ", ") for one in build_labels_from_settings(spelled, prefixes)]

    def merge_method_keys(self, rows: Sequence[Settings]) -> list[Settings]:
        """Merge the keys that identify a variant or a user's strategy into the key `strategy`.

        For example, `fedopt` with the optimizer `adam` becomes `fedadam`. The merged keys are
        emptied, and dropped if no row has a value left.
        """
        merged = [*map(self._name_method, rows)]
        before = {key for row in rows for key in row if row[key]}
        dropped = before - {key for row in merged for key in row if row[key]}
        return [{key: row[key] for key in row if key not in dropped} for row in merged]

    def _name_method(self, row: Settings) -> Settings:
        variant = row.get(STRATEGY, ""), row.get(STRATEGY_VARIANT, "")
        if variant in VARIANTS and not self.custom_labels.keys() & {*variant}:
            row = row | {STRATEGY: VARIANTS[variant], STRATEGY_VARIANT: ""}
        if not self.own_methods or STRATEGY not in row:
            return row
        option = row[STRATEGY]
        is_unique = len(self.import_paths.get(option, ())) <= 1
        path = option if is_unique or option != CUSTOM_OPTION else row.get(STRATEGY_TARGET, option)
        implied = [STRATEGY_TARGET] * (is_unique or option == CUSTOM_OPTION)
        implied += [NAME] * (row.get(NAME) == self.own_methods.get(self._find_path(path)))
        return row | {STRATEGY: path} | {key: "" for key in implied if key in row}

    def _find_path(self, option: str) -> str:
        """Resolve `strategy=own` to its import path if that is unique; else return `option`."""
        paths = self.import_paths.get(option, set())
        return min(paths) if option == CUSTOM_OPTION and len(paths) == 1 else option

    def _build_key_prefixes(self, keys: Sequence[str]) -> dict[str, str]:
        unprefixed = NAME, STRATEGY, "client", *[STRATEGY_TARGET] * bool(self.own_methods)
        names = self.format_keys(keys)
        return {key: "" if key in unprefixed else f"{name} = " for key, name in names.items()}


DEFAULT_NAMES = DisplayNames()


@cache
def read_strategy_display_names() -> dict[str, str]:
    """Read {config option: name in the paper} of the built-in strategies, such as "FedAvg"."""
    return tomllib.loads((INSTALL_ROOT / "strategies/spellings.toml").read_text(encoding="utf-8"))


def get_metric_label(metric: str) -> str:
    """Return the default display name of a metric or cost.

    >>> get_metric_label("client_mae_file_units_mean")
    'client mae mean (file units)'
    """
    unit = " (file units)" if FILE_UNITS_SUFFIX in metric else ""
    words = metric.replace(FILE_UNITS_SUFFIX, "").replace("_", " ")
    return METRIC_LABELS.get(metric, words + unit)


def parse_labels(arguments: Sequence[str], allowed: Collection[str]) -> dict[str, str]:
    """Parse each "NAME=TEXT" of `--label`; raise ValueError for another form or an unknown NAME."""
    labels = dict[str, str]()
    for argument in arguments:
        name, _, text = argument.partition("=")
        if not text:
            raise ValueError(f"--label must be NAME=TEXT, as vrl_sgd=VRL-SGD, got {argument!r}")
        if name not in allowed:
            near = did_you_mean(name, sorted(allowed))
            raise ValueError(f"--label: no setting, value or metric is called {name}{near}")
        labels[name] = text
    return labels


def name_own_methods(runs: Sequence[FinishedRun]) -> DisplayNames:
    """Return display names with a name for each strategy that the user has written.

    It is the last part of the import path, or the whole path if another strategy would have the
    same name. The runs' `name` takes precedence if it identifies the strategy's runs exactly, and
    the report also has unnamed runs.
    """
    import_paths = dict[str, set[str]]()
    run_names = dict[str, set[str]]()
    for run in runs:
        option, target, name = map(run.get_setting, (STRATEGY, STRATEGY_TARGET, NAME))
        import_paths.setdefault(option, set()).add(target)
        path = target if target and option == CUSTOM_OPTION else option
        run_names.setdefault(path, set()).add(name)
    # Other texts than import paths, such as `fedavg_lr0.1`, stay whole.
    parts = {path: path.split(".") for path in run_names}
    short = {path: x[-1] if all(map(str.isidentifier, x)) else path for path, x in parts.items()}
    spellings = read_strategy_display_names()
    variants = ({last.lower(), spellings.get(path, last).lower()} for path, last in short.items())
    counts = Counter(name for some in variants for name in some)
    own_methods = dict[str, str]()
    for path, last in ((path, last) for path, last in short.items() if last != path):
        others = {name for other, names in run_names.items() if other != path for name in names}
        if len(run_names[path]) == 1 and not run_names[path] & others and "" in others:
            own_methods[path] = min(run_names[path])
        else:
            own_methods[path] = last if counts[last.lower()] == 1 else path
    return DisplayNames(own_methods=own_methods, import_paths=import_paths)
