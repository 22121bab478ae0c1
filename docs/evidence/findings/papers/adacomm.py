"""Wang, Joshi. Adaptive Communication Strategies. https://arxiv.org/abs/1810.08313."""

import pandas as pd
from experiment import Claim, Experiment, Finding, select
from measures import measure_late_objective, measure_time_to_baseline, solve_logistic

DATA = {"iid": "IID", "dirichlet": "Dirichlet(0.3)"}


def subtract_minimum(results: pd.DataFrame) -> pd.DataFrame:
    """Add the curves of the objective above its minimum, in which late differences are visible."""
    curves = results[results.metric == "train_objective"]
    errors = curves.assign(metric="error", mean=curves["mean"] - solve_logistic(0.01), values="")
    return pd.concat([results, errors], ignore_index=True)


SOONER = {
    partition: Finding(
        f"On {data} data, AdaComm reaches the target sooner than synchronous SGD.",
        "seconds_to_target",
        select(partition=partition, strategy="adacomm"),
        select(partition=partition, H=1),
        summary=f"{{estimate:.2f}} times the time, on {data} data",
    )
    for partition, data in DATA.items()
}
THREEFOLD = SOONER["iid"]._replace(
    text="On IID data, it needs at most a third of the time.", factor=1 / 3
)
LOWER_FLOOR = tuple(
    Finding(
        f"On {data} data, AdaComm ends with a lower objective than a constant period of 10.",
        "final_objective",
        select(partition=partition, strategy="adacomm"),
        select(partition=partition, strategy="local_sgd", H=10),
        margin=0,
        summary=f"objective {{lower:.3f}} against {{higher:.3f}} with H=10, on {data} data",
    )
    for partition, data in DATA.items()
)

EXPERIMENTS = {
    "adacomm_time": Experiment(
        x="seconds",
        y="error",
        metrics=("seconds_to_target", "final_objective", "local_steps", "train_objective"),
        findings=(*SOONER.values(), THREEFOLD, *LOWER_FLOOR),
        also="period",
        panel="partition",
        derive=subtract_minimum,
        sweeps=("", "strategy=local_sgd H=1"),
        measures=(
            ("seconds_to_target", measure_time_to_baseline),
            ("final_objective", measure_late_objective),
        ),
    ),
}
CLAIMS = (
    Claim(
        "It reaches the final objective of synchronous SGD sooner",
        "adacomm_time",
        (SOONER["iid"],),
        "A constant H=10 is about as fast on these data.",
    ),
    Claim(
        "It needs a third of the time of synchronous SGD",
        "adacomm_time",
        (THREEFOLD,),
        "The factor depends on the cost of an exchange, here four steps.",
    ),
    Claim(
        "It ends lower than a long constant period",
        "adacomm_time",
        LOWER_FLOOR,
        "We tried one learning rate and one first period.",
    ),
)
