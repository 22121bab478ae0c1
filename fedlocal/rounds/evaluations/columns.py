"""The names of the columns that hold a score, and whether larger or smaller values are better.

Goals, best rounds and reports need this direction. fedlocal's own metrics are declared here. Other
metrics declare `higher_is_better`, and a run's summary keeps that for its reports. Only where
neither exists does the name decide.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

# Follows the name of a metric whose value is in the units of a table's file.
FILE_UNITS_SUFFIX = "_file_units"
_PATTERNS = (
    re.compile(r"((?:best_|personal_)?(?:test|validation)_)(.+)()"),
    re.compile(r"((?:global_)?client_(?:tuned_)?)(.+)(_[^_]+)"),
)

# Key in a summary of the columns whose declared direction their names would not give.
DIRECTIONS_KEY = "higher_is_better"
# The training loss plus the L2 term. A user's other "objective" may be one to maximize.
TRAIN_OBJECTIVE = "train_objective"

# Built-in metrics; True means that larger values are better.
BUILT_IN_DIRECTIONS = {"loss": False, "accuracy": True, "r2": True, "perplexity": False}
# Each pattern must match whole words. Some accept compounds, such as `logloss` and `nrmse`.
_SMALLER = (
    "(?!gloss)[a-z]*loss(?!less|y|om)[a-z]*|[a-z]*(perplexity|brier|epsilon)[a-z]*"
    "|[a-z]*(mse|mae)(s|p|c|cv|score|metric)?|err(or)?(_rate)?$"
)
_LARGER = (
    "(?!inacc)[a-z]*(accuracy|auroc)[a-z]*|top_k|speed_up"
    "|([mw]|m[ai]cro|mean|avg|max|best|weighted|binary|multiclass|multilabel|adj|adjusted|pseudo"
    "|val|test|train|span|token|bert|entity|cv)?(f1|r2)(?![0-9])[a-z]*"
)
# These words decide only in a name without the words above: `loss_dice` is a loss.
_OFTEN_SMALLER = "err|errors?|hausdorff|hd95|nll|ece|wer|cer|fpr|fnr|latency"
_OFTEN_LARGER = "acc|auc|m?dice|m?iou|jaccard|precision|recall|sensitivity|specificity|psnr|ssim"
_COSTS = "[a-z]*(bytes|seconds|steps)|(n|num|comm)?rounds|round(_time|_duration|_cost|_?trips?|$)"
# These words decide last, and only at the end of a name: `feature_map_norm` is no score.
_TASK_SCORES = (
    "(rouge(l|lsum)?|(sacre)?bleu|bleurt|chrf|meteor|cider|bert_?score|exact_?match|em"
    "|map|mar|ap|auprc|ndcg|mrr|hit_rate|mcc|kappa)"
    "[0-9]*(_([0-9]+|[kl]|lsum|score|rate|ratio|fmeasure|small|medium|large))*$"
)
# Phrases that may reverse the direction of a metric.
_REVERSED = (
    f"(?<!loss_)minus|error_(free|detection|correction)|neg(ative)?_((log_)?loss|brier|r?mse|mae|[a-z_]*error)"
    f"|neg(ative)?_({_OFTEN_SMALLER}|{_OFTEN_LARGER})"
    f"|({_LARGER}|{_OFTEN_LARGER})_(drop|gap|decrease|degradation|var|variance|distance)"
    f"|({_OFTEN_LARGER})_(diff|difference|disparity|dist|std|range|forgetting|ce)"
    f"|(time|epochs|cost)_(to|per|until)_({_LARGER}|{_OFTEN_LARGER})"
    f"|({_SMALLER}|{_OFTEN_SMALLER}|{_COSTS})_(drop|reduction|decrease|improvement|saved)"
    "|(steps|rounds)_per_seconds?"
)
_CLIENT_COLUMN = re.compile(
    r"(?:global_)?client_(.+)_(n|std|mean|min|max|pooled|(?:p|worst|best)\d+)"
)
# Statistics over the clients whose direction is the same for every metric.
STATISTIC_DIRECTIONS = {"n": True, "std": False}


class ScoreColumn(NamedTuple):
    """The parts of a column's name, such as "client_", "mae" and "_mean"."""

    prefix: str
    score: str
    statistic: str

    @property
    def in_file_units(self) -> str:
        """Name of the column that has this column's values in the file's units."""
        return f"{self.prefix}{self.score}{FILE_UNITS_SUFFIX}{self.statistic}"


@lru_cache(maxsize=4096)
def split_score_column(column: str) -> ScoreColumn:
    """Split the name of a column; the score is "" unless it belongs to a set or to the clients.

    >>> split_score_column("client_tuned_macro_f1_p10")
    ScoreColumn(prefix='client_tuned_', score='macro_f1', statistic='_p10')
    """
    for pattern in _PATTERNS:
        if match := pattern.fullmatch(column):
            return ScoreColumn(*match.groups())
    return ScoreColumn(column, "", "")


def get_declared_directions(metrics: Mapping[str, object]) -> dict[str, bool | None]:
    """Return `higher_is_better` of each metric; None for a metric without it."""
    return {name: getattr(metric, DIRECTIONS_KEY, None) for name, metric in metrics.items()}


def infer_higher_is_better(
    column: str, declared_directions: Mapping[str, bool | None] = {}
) -> bool | None:
    """Return whether larger values of a column are better; None if that is unknown.

    Args:
        column: The name of a column or of a metric.
        declared_directions: `higher_is_better` of the run's metrics, by name.

    >>> [infer_higher_is_better(name) for name in ("test_rmse", "foreground_dice", "background")]
    [False, True, None]
    """
    if column.removeprefix("personal_") == TRAIN_OBJECTIVE and column not in declared_directions:
        return False
    if match := _CLIENT_COLUMN.fullmatch(column):
        metric, statistic = match.groups()
        if statistic in STATISTIC_DIRECTIONS:
            return STATISTIC_DIRECTIONS[statistic]
        column = metric
    contained_names = [name for name in declared_directions if f"_{name}_" in f"_{column}_"]
    suffixes = (name for name in contained_names if column.endswith(name))
    suffix_name = max(suffixes, key=len, default="")
    if declared_directions.get(suffix_name) is not None:
        return declared_directions[suffix_name]
    longest_name = max(contained_names, key=len, default="")
    return _infer_direction_from_words(column, declared_directions.get(longest_name))


def _infer_direction_from_words(column: str, metric_direction: bool | None) -> bool | None:
    """Guess from words such as "loss" whether larger values are better; None if no word tells.

    `metric_direction` is `higher_is_better` of a metric whose name occurs in the column's name, or
    None. Only unambiguous words, such as "loss" and "accuracy", override it.
    """
    words = re.sub("(?<=[a-z])(?=[A-Z][a-z0-9])", "_", column).lower()
    if _find_last_match_end(_REVERSED, words):
        return None
    # `rounds_to_accuracy` counts rounds, and `accuracy_per_round` is an accuracy.
    head, *rest = re.split("_(?:to|per|at|after|until)_", words)
    if rest and not _find_last_match_end(f"{_LARGER}|(?!err)(?:{_SMALLER})|{_COSTS}", words):
        # `tpr_at_1_fpr` is no false positive rate.
        words = head
    for part in (head, words):
        # A tie is one word, such as `f1loss`.
        larger = _find_last_match_end(_LARGER, part)
        smaller = _find_last_match_end(_SMALLER, part)
        if larger or smaller:
            return larger > smaller
        if metric_direction is not None:
            return metric_direction
        larger = _find_last_match_end(_OFTEN_LARGER, part)
        smaller = _find_last_match_end(f"{_OFTEN_SMALLER}|{_COSTS}", part)
        if larger or smaller:
            return None if larger and smaller else bool(larger)
        if _find_last_match_end(_TASK_SCORES, part) and not _find_last_match_end(
            "neg|negative", part
        ):
            return True
    return None


def find_metric_direction(column: str, metrics: Mapping[str, object]) -> bool | None:
    """Return whether larger is better for a column, given the run's metrics; None if unknown.

    A metric's `higher_is_better` is used if it is declared; otherwise the column's name decides.
    For a metric that returns a dict, the key counts more than the metric's name: the key
    "wer" of a metric "f1" gives test_f1_wer, a word error rate, for which smaller is better.
    """
    declared = get_declared_directions(metrics)
    name = max((one for one in metrics if f"_{one}_" in f"_{column}_"), key=len, default="")
    if name and declared[name] is None:
        key_direction = infer_higher_is_better(f"_{column}".replace(f"_{name}_", "_", 1)[1:])
        if key_direction is not None:
            return key_direction
    return infer_higher_is_better(column, declared)


def _find_last_match_end(pattern: str, words: str) -> int:
    """Return the end index of the regex's last whole-word match in `words`; 0 without a match."""
    matches = re.finditer(f"(?<![a-z])(?:{pattern})(?![a-z])", words)
    return max((match.end() for match in matches), default=0)


def select_direction_overrides(columns: Mapping[str, bool | None]) -> dict[str, bool]:
    """Select the columns whose names do not reveal whether larger values are better.

    `columns` maps each metric column to its declared `higher_is_better`, or to None. The result
    keeps the declarations that differ from a guess by name, so that a run's summary can store them.

    >>> directions = {"test_loss": False, "test_background": True, "test_other": None}
    >>> select_direction_overrides(directions)
    {'test_background': True}
    """
    return {
        column: is_larger
        for column, is_larger in columns.items()
        if is_larger is not None and infer_higher_is_better(column) != is_larger
    }
