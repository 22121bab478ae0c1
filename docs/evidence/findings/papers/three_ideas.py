"""Drift correction, double compression and redundancy together, which no single paper claims."""

from pathlib import Path

import pandas as pd
from experiment import Experiment, Finding, select
from measures import measure_megabytes

from fedlocal.report.analysis.metrics import Series
from fedlocal.report.figures.drawing import draw_panels
from fedlocal.report.figures.layout import Curve, FigureOptions, Plot

COMBINED = "Two-bit VRL-SGD"
HARDEST = select(K=8, H=20, partition__alpha=0.1)


def list_findings(setting: dict[str, str]) -> tuple[Finding, ...]:
    """Return the comparisons of the combination with its parts in one setting."""

    def select_method(name: str, redundancy: float = 0) -> dict[str, str]:
        return setting | select(name=name, redundancy=redundancy)

    losses = (
        Finding(
            f"{copies} copies, the combination has a lower loss than {label}.",
            "train_loss",
            select_method(COMBINED, redundancy),
            select_method(name, redundancy),
        )
        for copies, redundancy in (("Without", 0), ("With", 0.25))
        for name, label in (
            ("FedAvg", "FedAvg"),
            ("Two-bit FedAvg", "two-bit FedAvg"),
            ("VRL-SGD", "VRL-SGD"),
        )
    )
    combined = select_method(COMBINED)
    copied = select_method(COMBINED, 0.25)
    dense = select_method("VRL-SGD")
    return (
        *losses,
        Finding("Copies lower the combination's loss.", "train_loss", copied, combined),
        Finding("It sends at most a tenth of VRL-SGD's MB.", "megabytes", combined, dense, 0.1),
    )


def draw_hardest(results: pd.DataFrame, path: Path) -> None:
    """Draw the loss by bytes in the setting with the most drift."""
    shown = results.merge(pd.DataFrame([HARDEST | {"metric": "train_loss"}]))
    curves = [
        Curve(
            select(name=name, redundancy=redundancy),
            Series([*rows.x], [*rows["mean"]], [*rows.deviation]),
        )
        for (name, redundancy), rows in shown.groupby(["name", "redundancy"], sort=False)
    ]
    plot = Plot(curves, "megabytes (up + down)", "train loss", is_loss=True)
    draw_panels(plot, path, FigureOptions(["redundancy"]))


EXPERIMENTS = {
    "three_ideas_two_bit": Experiment(
        x="bytes",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
        findings=list_findings(HARDEST),
        measures=(("megabytes", measure_megabytes),),
        draw=draw_hardest,
        page="three_ideas",
    ),
    "three_ideas_two_bit_mnist": Experiment(
        x="bytes",
        y="test_accuracy",
        metrics=("train_loss", "test_accuracy", "megabytes", "sim_seconds", "validation_accuracy"),
        findings=list_findings({}),
        panel="redundancy",
        tuned="lr",
        arguments="dataset.root=DIR",
        sweeps=("", "experiment/method=combined redundancy=0"),
        page="three_ideas",
        measures=(("megabytes", measure_megabytes),),
    ),
}
CLAIMS = ()
