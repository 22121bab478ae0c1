"""Stich. Local SGD Converges Fast and Communicates Little. https://arxiv.org/abs/1805.09767."""

import pandas as pd
from experiment import SECONDS, SIX_SEEDS, Claim, Experiment, Finding, select
from measures import measure_final_error
from seed_values import parse_seeds, summarize_seeds

LONG_PERIOD = "√(T/K)"


def derive_speedup(results: pd.DataFrame) -> pd.DataFrame:
    """Add the factor by which K clients lower the error of one, and the factor K to compare."""
    errors = results.drop(columns="H")
    alone = parse_seeds(errors[errors.K == "1"]["values"].item())
    rows = []
    for _, row in errors.iterrows():
        curves = {"measured": parse_seeds(row["values"]), "linear": alone / int(row.K)}
        for curve, error in curves.items():
            for metric, values in (("error", error), ("speedup", alone / error)):
                rows.append({**row, "curve": curve, "metric": metric, **summarize_seeds(values)})
    return pd.DataFrame(rows)


def name_periods(results: pd.DataFrame) -> pd.DataFrame:
    """Replace each period by its rule, so that the periods of a rule form one line."""
    rules = results.H.where(results.H == "1", LONG_PERIOD)
    return results.assign(H=rules.mask(results.steps == results.H, "T"))


SPEEDUP = tuple(
    Finding(
        f"{clients} clients have at most twice the error that a linear speedup predicts.",
        "error",
        select(K=clients, curve="measured"),
        select(K=clients, curve="linear"),
        factor=2,
        summary=f"{{estimate:.2f}} times the error of a linear speedup, with {clients} clients",
    )
    for clients in (4, 16)
)
FEW_ROUNDS = tuple(
    Finding(
        f"After {steps:,} steps, H={LONG_PERIOD} has at most twice the error of H=1.",
        "error",
        select(steps=steps, H=LONG_PERIOD),
        select(steps=steps, H=1),
        factor=2,
        summary=f"{{estimate:.2f}} times the error of synchronous SGD, at T={steps:,}",
    )
    for steps in (256, 1024, 4096)
)
ONE_ROUND = FEW_ROUNDS[-1]._replace(
    text="As a control, a single round of 4,096 steps does too.", lower=select(steps=4096, H="T")
)
EQUAL_SPEEDS = Finding(
    "With equally fast clients, the asynchronous form takes at most 1.3 times as long.",
    SECONDS,
    select(strategy="async_local_sgd", clock__spread=0),
    select(strategy="local_sgd", clock__spread=0),
    factor=1.3,
)
STRAGGLERS = Finding(
    "With a spread of 1, it takes at most half as long as Local SGD.",
    SECONDS,
    select(strategy="async_local_sgd", clock__spread=1),
    select(strategy="local_sgd", clock__spread=1),
    factor=0.5,
    summary="{estimate:.2f} times the time to a target loss",
)

EXPERIMENTS = {
    "convex_speedup": Experiment(
        x="K",
        y="speedup",
        metrics=(),
        findings=SPEEDUP,
        derive=derive_speedup,
        sweeps=("K=1 H=128", "K=4 H=64", "K=16 H=32"),
        measures=(("error", measure_final_error),),
    ),
    "convex_rounds": Experiment(
        x="steps",
        y="error",
        metrics=("error", "round"),
        findings=(*FEW_ROUNDS, ONE_ROUND),
        derive=name_periods,
        sweeps=("steps=256 H=1,8,256", "steps=1024 H=1,16,1024", "steps=4096 H=1,32,4096"),
        page="convex_speedup",
        measures=(("error", measure_final_error),),
    ),
    "async_speedup": Experiment(
        x="clock.spread",
        y=SECONDS,
        metrics=(SECONDS, "local_steps"),
        findings=(EQUAL_SPEEDS, STRAGGLERS),
        arguments=f"H=16 lr=0.3 {SIX_SEEDS}",
    ),
}
CLAIMS = (
    Claim(
        "The speedup is linear in K",
        "convex_speedup",
        SPEEDUP[::-1],
        "The speedup is in steps, not in time.",
    ),
    Claim(
        "On IID data, T steps need only O(T^½) rounds",
        "convex_rounds",
        FEW_ROUNDS[::-1],
        "The test is weak: even one round has less than twice the mean error.",
    ),
    Claim(
        "With stragglers, the asynchronous form saves half of the time",
        "async_speedup",
        (STRAGGLERS,),
        "The half is our criterion; the paper reports no times.",
    ),
)
