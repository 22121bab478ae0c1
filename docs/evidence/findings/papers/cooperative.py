"""Wang, Joshi. Cooperative SGD. https://jmlr.org/papers/v22/20-147.html."""

from experiment import SECONDS, SIX_SEEDS, THREE_SEEDS, Claim, Experiment, Finding, select

SHORT_PERIOD = Finding(
    "On a ring, H=1 ends with a lower loss than H=20.",
    "train_loss",
    select(strategy__graph="ring", H=1),
    select(strategy__graph="ring", H=20),
    summary="{estimate:.2f} times the loss of H=20, with H=1",
)
DENSE_GRAPHS = tuple(
    Finding(
        f"With H=20, the {graph} graph ends with a lower loss than the ring.",
        "train_loss",
        select(strategy__graph=graph, H=20),
        select(strategy__graph="ring", H=20),
        summary=f"{{estimate:.2f}} times the loss of a ring, on the {graph} graph",
    )
    for graph in ("complete", "exponential")
)
SAVES_TIME = tuple(
    Finding(
        f"On {data} data, H=5 reaches a training loss of 0.3 sooner than H=1.",
        SECONDS,
        select(H=5, partition=partition),
        select(H=1, partition=partition),
        summary=f"{{estimate:.2f}} times the time of H=1, with H=5 on {data} data",
    )
    for partition, data in (("iid", "IID"), ("dirichlet", "Dirichlet(0.1)"))
)
BEATS_ALPHA = {
    alpha: Finding(
        f"alpha = 0.2 ends with a lower loss than alpha = {alpha}.",
        "train_loss",
        select(strategy__alpha=0.2),
        select(strategy__alpha=alpha),
        summary=f"{{estimate:.2f}} times the loss of alpha = {alpha}",
    )
    for alpha in (0.01, 0.1, 0.1125, 0.22, 0.2222)
}
NEIGHBORS = (BEATS_ALPHA[0.1], BEATS_ALPHA[0.22])
PUBLISHED = (BEATS_ALPHA[0.01], BEATS_ALPHA[0.1125], BEATS_ALPHA[0.2222])

EXPERIMENTS = {
    "cooperative": Experiment(
        x="H",
        y="train_loss",
        metrics=("train_loss", "test_accuracy", "consensus_distance"),
        findings=(SHORT_PERIOD, *DENSE_GRAPHS),
        arguments=f"evaluate.every=1000 {THREE_SEEDS}",
    ),
    "periodic_gossip": Experiment(
        x="H",
        y=SECONDS,
        metrics=(SECONDS, "local_steps"),
        findings=SAVES_TIME,
        arguments=f"goal.stop=true {SIX_SEEDS}",
    ),
    "easgd_alpha": Experiment(
        x="strategy.alpha",
        y="train_loss",
        metrics=("train_loss", "test_accuracy", "consensus_distance"),
        findings=NEIGHBORS,
        arguments=f"partition=iid evaluate.every=100 {SIX_SEEDS}",
    ),
    "easgd_limit": Experiment(
        x="strategy.alpha",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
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
        (DENSE_GRAPHS[0], SHORT_PERIOD),
        "Our data are non-IID, and the paper's are IID.",
    ),
    Claim(
        "Periodic gossip saves time",
        "periodic_gossip",
        SAVES_TIME[::-1],
        "An exchange takes as long as 22 steps.",
    ),
    Claim(
        "Of the paper's four values of alpha, EASGD is best at 2 / (K + 2) = 0.2",
        "easgd_limit",
        PUBLISHED[::-1],
        "The only larger value, 0.2222, is at the stability limit.",
    ),
    Claim(
        "An alpha of 0.2 minimizes the loss of EASGD",
        "easgd_alpha",
        NEIGHBORS,
        "This is our stricter reading: the paper proves only that it minimizes a bound.",
    ),
    Claim(
        "Overlap halves the time of EASGD",
        "easgd_alpha",
        (),
        "The simulated clock's settings alone fix the saving.",
    ),
)
