"""Haddadpour et al. Trading Redundancy for Communication. ICML 2019."""

import pandas as pd
from experiment import SECONDS, SIX_SEEDS, Claim, Experiment, Finding, select

DATA = {"iid": "IID", "label_blocks": "non-IID"}


def drop_batch_size(results: pd.DataFrame) -> pd.DataFrame:
    """Leave out the size of a chunk's batch, which only keeps the examples per step equal."""
    return results.drop(columns="batch_size")


RESIDUAL = Finding(
    "Copies of a quarter of the data at least halve the loss.",
    "train_loss",
    select(partition__mu=0.25, faults="none"),
    select(partition__mu=0, faults="none"),
    factor=0.5,
    summary="{estimate:.2f} times the loss without copies",
)
FAILURE_WITHOUT_COPIES = Finding(
    "Without copies, a failed client costs at least 5 points of accuracy.",
    "test_accuracy",
    select(partition__mu=0, faults="dead"),
    select(partition__mu=0, faults="none"),
    margin=-0.05,
    summary="without copies, accuracy {lower:.3f} with the failure and {higher:.3f} without it",
)
FAILURE_WITH_COPIES = Finding(
    "With copies of a quarter of the data, it costs at most 2 points.",
    "test_accuracy",
    select(partition__mu=0.25, faults="none"),
    select(partition__mu=0.25, faults="dead"),
    margin=0.02,
    summary="accuracy {higher:.3f} with the failure and {lower:.3f} without it",
)
FASTER = tuple(
    Finding(
        f"On {data} data, RI-SGD has a lower loss than Local SGD after equal work.",
        "train_loss",
        select(partition=partition, strategy="ri_sgd"),
        select(partition=partition, strategy="local_sgd"),
        summary=f"{{estimate:.2f}} times the loss after equal work, on {data} data",
    )
    for partition, data in DATA.items()
)
UNEQUAL = {
    size: tuple(
        Finding(
            f"On {data} data, unequal batches take at most 0.9 of the time of batches of {size}.",
            SECONDS,
            select(partition=partition, batch_size="[8,8,32,64]", strategy__weights="uniform"),
            select(partition=partition, batch_size=size),
            factor=0.9,
            summary=f"{{estimate:.2f}} times the time of equal batches of {size}, on {data} data",
        )
        for partition, data in DATA.items()
    )
    for size in (28, 8)
}

EXPERIMENTS = {
    "redundancy": Experiment(
        x="partition.mu",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
        findings=(RESIDUAL, FAILURE_WITHOUT_COPIES, FAILURE_WITH_COPIES),
        also="test_accuracy",
        derive=drop_batch_size,
        arguments=f"diagnostics=false {SIX_SEEDS}",
        sweeps=(
            "partition.mu=0 batch_size=24",
            "partition.mu=0.125 batch_size=12",
            "partition.mu=0.25 batch_size=8",
        ),
    ),
    "redundancy_progress": Experiment(
        x="local_steps",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
        findings=FASTER,
        panel="partition",
        tuned="lr",
        tuned_by="train_loss",
        derive=drop_batch_size,
        sweeps=("", "strategy=local_sgd batch_size=24"),
        page="redundancy",
    ),
    "unequal_batches": Experiment(
        x="lr",
        y=SECONDS,
        metrics=(SECONDS, "rounds_to_target"),
        findings=UNEQUAL[28] + UNEQUAL[8],
        panel="partition",
        tuned="lr",
        tuned_by=SECONDS,
        arguments=SIX_SEEDS,
        sweeps=("", "batch_size=[8,8,32,64] strategy.weights=batch_size"),
        page="redundancy",
    ),
}
CLAIMS = (
    Claim(
        "Redundancy lowers the loss after equal steps",
        "redundancy",
        (RESIDUAL,),
        "The authors' residual error, at convergence, is not measured.",
    ),
    Claim(
        "Redundancy tolerates a failed client",
        "redundancy",
        (FAILURE_WITH_COPIES, FAILURE_WITHOUT_COPIES),
        "Each client holds three times its share of the data.",
    ),
    Claim(
        "It converges faster than Local SGD",
        "redundancy_progress",
        FASTER,
        "Copying the data is not counted.",
    ),
    Claim(
        "Gradients within a client are more diverse",
        "redundancy",
        (),
        "We lack the authors' measure.",
    ),
    Claim(
        "On unequal machines, unequal batches save a tenth of the time",
        "unequal_batches",
        UNEQUAL[8] + UNEQUAL[28],
        "The machines' speeds differ eightfold.",
    ),
)
