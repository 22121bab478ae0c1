"""Liang et al. Variance Reduced Local SGD. https://arxiv.org/abs/1912.12844."""

from functools import partial

from experiment import THREE_SEEDS, Claim, Experiment, Finding, select
from measures import measure_late_error, measure_quadratic_error
from round_growth import derive_growth, draw_growth, tabulate_exponents

METHODS = {"vrl_sgd": "VRL-SGD", "local_sgd": "Local SGD"}

BEATS_LOCAL = Finding(
    "On non-IID data with H=20, VRL-SGD has at most half the loss of Local SGD.",
    "train_loss",
    select(strategy="vrl_sgd", H=20, partition="label_blocks"),
    select(strategy="local_sgd", H=20, partition="label_blocks"),
    factor=0.5,
    summary="{estimate:.2f} times the loss of Local SGD",
)
MATCHES_SYNCHRONOUS = Finding(
    "On non-IID data, VRL-SGD with H=20 has at most 1.2 times the loss of synchronous SGD.",
    "train_loss",
    select(strategy="vrl_sgd", H=20, partition="label_blocks"),
    select(strategy="local_sgd", H=1, partition="label_blocks"),
    factor=1.2,
    summary="{estimate:.2f} times the loss of synchronous SGD",
)
EQUAL_ON_IID = Finding(
    "On IID data with H=20, Local SGD has at most 1.2 times the loss of VRL-SGD.",
    "train_loss",
    select(strategy="local_sgd", H=20, partition="iid"),
    select(strategy="vrl_sgd", H=20, partition="iid"),
    factor=1.2,
)
SPEEDUP = {
    strategy: tuple(
        Finding(
            f"{name} with {clients} clients has at most twice the error of one client.",
            "error",
            select(strategy=strategy, K=clients),
            select(strategy=strategy, K=1),
            factor=2,
            summary=f"{{estimate:.2f}} times the error of a linear speedup, with {clients} clients",
        )
        for clients in (4, 16)
    )
    for strategy, name in METHODS.items()
}
WITHIN_BOUNDS = tuple(
    Finding(
        f"The exponent of {name} exceeds its bound by at most 0.1.",
        "exponent",
        select(strategy=strategy),
        select(strategy=strategy, metric="bound"),
        margin=0.1,
        summary=f"an exponent of {{lower:.2f}} for {name}",
    )
    for strategy, name in METHODS.items()
)
SLOWER_GROWTH = Finding(
    "The exponent of VRL-SGD is below that of Local SGD.",
    "exponent",
    select(strategy="vrl_sgd"),
    select(strategy="local_sgd"),
    margin=0,
    summary="exponents of {lower:.2f} for VRL-SGD and {higher:.2f} for Local SGD",
)
# The periods tried allow no exponent by K above the limit.
WITHIN_BOUND_BY_CLIENTS = WITHIN_BOUNDS[0]._replace(is_testable=False)
GROWTH = Experiment(
    x="T",
    y="fewest_rounds",
    metrics=("local_steps",),
    sweeps=("", "strategy=vrl_sgd H=32,64,128,256,512,1024"),
    measures=(("error", measure_quadratic_error),),
    tabulate=tabulate_exponents,
)

EXPERIMENTS = {
    "vrl_noniid": Experiment(
        x="local_steps",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
        findings=(BEATS_LOCAL, MATCHES_SYNCHRONOUS, EQUAL_ON_IID),
        panel="partition",
        arguments=THREE_SEEDS,
        sweeps=("H=20", "strategy=local_sgd H=1"),
    ),
    "noniid_speedup": Experiment(
        x="K",
        y="error",
        metrics=("error", "local_steps"),
        findings=SPEEDUP["vrl_sgd"] + SPEEDUP["local_sgd"],
        page="vrl_noniid",
        measures=(("error", measure_late_error),),
    ),
    "rounds_by_steps": GROWTH._replace(
        findings=(*WITHIN_BOUNDS, SLOWER_GROWTH),
        derive=partial(
            derive_growth, root="sqrt_steps", bounds={"local_sgd": 0.75, "vrl_sgd": 0.5}
        ),
        draw=partial(draw_growth, label="total steps T"),
    ),
    "rounds_by_clients": GROWTH._replace(
        x="K",
        findings=(WITHIN_BOUND_BY_CLIENTS, WITHIN_BOUNDS[1]),
        derive=partial(
            derive_growth, root="sqrt_clients", bounds={"local_sgd": 0.75, "vrl_sgd": 1.5}
        ),
        draw=partial(draw_growth, label="clients K", steps=4096),
        page="rounds_by_steps",
    ),
}
CLAIMS = (
    Claim(
        "It matches synchronous SGD on non-IID data",
        "vrl_noniid",
        (MATCHES_SYNCHRONOUS, BEATS_LOCAL),
        "At larger learning rates, it can diverge.",
    ),
    Claim(
        "The speedup stays linear on non-IID data",
        "noniid_speedup",
        SPEEDUP["vrl_sgd"],
        "The paper covers nonconvex problems, but this test is strongly convex.",
    ),
    Claim(
        "On non-IID data, it needs O(T^½) rounds, and Local SGD O(T^¾)",
        "rounds_by_steps",
        (SLOWER_GROWTH, *WITHIN_BOUNDS),
        "Local SGD's exponent is above ¾, but within our margin of 0.1.",
    ),
    Claim(
        "Its rounds grow at most as K^1.5",
        "rounds_by_clients",
        (WITHIN_BOUND_BY_CLIENTS,),
        "With the periods tried, the test could not have failed.",
    ),
)
