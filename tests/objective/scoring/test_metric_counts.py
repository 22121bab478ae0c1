"""Metrics from the counts of parts equal those of the whole set."""

import pytest
import torch

from fedlocal import AUROC, BalancedAccuracy, MacroF1, MacroPrecision, MacroRecall, TopKAccuracy
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.scoring.decision import PredictionRule
from fedlocal.objective.scoring.metric_counts import MetricCounts, can_compute_from_counts
from fedlocal.rounds.evaluations.extra_metrics import compute_metric


def outcome(compute, *arguments):
    try:
        return repr(compute(*arguments))
    except ValueError as error:
        return type(error), str(error)


@pytest.mark.parametrize(
    "metric",
    [
        TopKAccuracy(3),
        TopKAccuracy(30),
        MacroF1(),
        MacroPrecision(),
        MacroRecall(),
        BalancedAccuracy(),
    ],
)
@pytest.mark.parametrize("case", ["plain", "classes first", "ignored", "all ignored", "nan"])
def test_parts_give_the_value_or_the_error_of_the_whole(metric, case):
    rng = torch.Generator().manual_seed(0)
    outputs = torch.randn(40, 3, 25, generator=rng)
    targets = torch.randint(1 if case == "all ignored" else 20, (40, 3), generator=rng)
    outputs[9, 1] = torch.nan if case == "nan" else 0.0
    rule = PredictionRule(
        1 if case == "classes first" else 2, ignored=0 if "ignored" in case else None
    )
    outputs, counts = outputs.movedim(2, rule.axis), MetricCounts([metric])
    for part in zip(outputs.split(7), targets.split(7), strict=True):
        counts.add(Evaluated(*part, rule))
    whole = Evaluated(outputs, targets, rule)
    assert outcome(counts.compute, metric) == outcome(compute_metric, metric, whole)


def test_other_metrics_and_subclasses_need_the_whole_set():
    class Own(TopKAccuracy):
        pass

    assert not any(
        can_compute_from_counts([TopKAccuracy(), other]) for other in (AUROC(), Own(), len)
    )
