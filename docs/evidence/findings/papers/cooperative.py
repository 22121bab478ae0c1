"""Wang, Joshi. Cooperative SGD. https://jmlr.org/papers/v22/20-147.html."""

import pandas as pd
from experiment import SECONDS, SIX_SEEDS, THREE_SEEDS, Claim, Experiment, Finding, select

from fedlocal.slots.mixing import as_graph, spectral_gap


def add_spectral_gap(results: pd.DataFrame) -> pd.DataFrame:
    """Add the spectral gap of each row's graph over 16 clients as a metric."""
    rows = results.drop_duplicates(["strategy.graph", "H"])
    gaps = [float(f"{spectral_gap(as_graph(name), 16):.2g}") for name in rows["strategy.graph"]]
    added = rows.assign(metric="spectral_gap", mean=gaps, deviation=0.0, values="")
    return pd.concat([results, added], ignore_index=True)


SHORT_PERIOD = Finding(
    "On a ring, H=1 ends with a lower loss than H=20.",
    "train_loss",
    select(strategy__graph="ring", H=1),
    select(strategy__graph="ring", H=20),
)
DENSE_GRAPHS = tuple(
    Finding(
        f"With H=20, the {graph} graph ends with a lower loss than the ring.",
        "train_loss",
        select(strategy__graph=graph, H=20),
        select(strategy__graph="ring", H=20),
    )
    for graph in ("complete", "exponential")
)
SAVES_TIME = tuple(
    Finding(
        f"On {data} data, H=5 reaches a training loss of 0.3 sooner than H=1.",
        SECONDS,
        select(H=5, partition=partition),
        select(H=1, partition=partition),
    )
    for partition, data in (("iid", "IID"), ("dirichlet", "Dirichlet(0.1)"))
)
BEATS_ALPHA = {
    alpha: Finding(
        f"alpha = 0.2 ends with a lower loss than alpha = {alpha}.",
        "train_loss",
        select(strategy__alpha=0.2),
        select(strategy__alpha=alpha),
    )
    for alpha in (0.01, 0.1, 0.1125, 0.22, 0.2222)
}
NEIGHBORS = (BEATS_ALPHA[0.1], BEATS_ALPHA[0.22])
PUBLISHED = (BEATS_ALPHA[0.01], BEATS_ALPHA[0.1125], BEATS_ALPHA[0.2222])

EXPERIMENTS = {
    "cooperative": Experiment(
        x="H",
        y="train_loss",
        columns=("spectral_gap", "train_loss", "test_accuracy", "consensus_distance"),
        findings=(SHORT_PERIOD, *DENSE_GRAPHS),
        derive=add_spectral_gap,
        arguments=f"evaluate.every=1000 {THREE_SEEDS}",
    ),
    "periodic_gossip": Experiment(
        x="H",
        y=SECONDS,
        columns=(SECONDS, "local_steps"),
        findings=SAVES_TIME,
        arguments=f"goal.stop=true evaluate.every=1 {SIX_SEEDS}",
    ),
    "easgd_alpha": Experiment(
        x="strategy.alpha",
        y="train_loss",
        columns=("train_loss", "test_accuracy", "consensus_distance"),
        findings=NEIGHBORS,
        arguments=f"partition=iid evaluate.every=100 {SIX_SEEDS}",
    ),
    "easgd_limit": Experiment(
        x="strategy.alpha",
        y="train_loss",
        columns=("train_loss", "test_accuracy"),
        findings=PUBLISHED,
        tuned="lr",
        tuned_by="train_loss",
        arguments=THREE_SEEDS,
        page="easgd_alpha",
    ),
}
CLAIMS = (
    Claim(
        "Longer periods and sparser graphs raise the loss",
        "cooperative",
        (SHORT_PERIOD, DENSE_GRAPHS[0]),
        result="H=1 has {0.interval} times the loss of H=20, and the complete graph {1.interval}"
        " times that of a ring; limit 1",
        caveat="Non-IID data, whereas the paper's are IID. One learning rate.",
    ),
    Claim(
        "Periodic gossip saves time",
        "periodic_gossip",
        SAVES_TIME,
        result="H=5 needs {0.interval} times the time of H=1 on IID data, and {1.interval} on"
        " non-IID data; limit 1",
        caveat="An exchange takes as long as 22 steps. One learning rate and an easy target.",
    ),
    Claim(
        "Of the paper's four values of alpha, EASGD is best at 2 / (K + 2) = 0.2",
        "easgd_limit",
        PUBLISHED,
        result="{0.interval}, {1.interval} and {2.interval} times the loss at 0.01, 0.1125 and"
        " 0.2222; limit 1",
        caveat="The last value is at the stability limit. See the next row.",
    ),
    Claim(
        "This alpha minimizes the loss",
        "easgd_alpha",
        NEIGHBORS,
        result="{0.interval} and {1.interval} times the loss at 0.1 and 0.22; limit 1",
        caveat="Our stricter reading: the paper proves only that it minimizes a bound.",
    ),
    Claim(
        "Overlap halves the time of EASGD",
        "easgd_alpha",
        caveat="Overlap changes no model, so the simulated clock's settings alone fix the saving.",
        is_testable=False,
    ),
)
