"""Local training of a language model."""

import pandas as pd
from experiment import Experiment, Finding, select


def repeat_synchronous_rows(results: pd.DataFrame) -> pd.DataFrame:
    """Repeat the rows of the method that synchronizes at every step for each H of the others."""
    each_step, others = results[results.H == "1"], results[results.H != "1"]
    copies = [each_step.assign(H=period) for period in others.H.unique()]
    return pd.concat([*copies, others], ignore_index=True)


EXPERIMENTS = {
    "diloco_gpt": Experiment(
        x="local_steps",
        y="test_loss",
        metrics=("test_loss", "uplink_bytes", "downlink_bytes", "sim_seconds", "validation_loss"),
        findings=(
            Finding(
                "With H=10, the loss of DiLoCo is within 2 % of the loss of AdamW.",
                "test_loss",
                select(strategy="diloco", H=10),
                select(strategy="adamw", H=10),
                1.02,
            ),
            Finding(
                "With H=100, the loss of DiLoCo is within 2 % of the loss of AdamW.",
                "test_loss",
                select(strategy="diloco", H=100),
                select(strategy="adamw", H=100),
                1.02,
            ),
            *(
                Finding(
                    f"With H=50, the loss of {label} is within 2 % of the loss of DiLoCo.",
                    "test_loss",
                    select(strategy=name, H=50),
                    select(strategy="diloco", H=50),
                    1.02,
                )
                for name, label in (
                    ("streaming_diloco", "Streaming DiLoCo"),
                    ("sparse_loco", "SparseLoCo"),
                    ("async_diloco", "asynchronous DiLoCo"),
                )
            ),
        ),
        against=("uplink_bytes", "sim_seconds"),
        panel="H",
        tuned="strategy.lr",
        tuned_by="validation_loss",
        derive=repeat_synchronous_rows,
        arguments="dataset.path=input.txt",
    ),
}
