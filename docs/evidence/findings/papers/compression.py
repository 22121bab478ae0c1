"""Gao, Xu, Huang. On the Convergence of Communication-Efficient Local SGD. AAAI 2021."""

from experiment import SIX_SEEDS, Claim, Experiment, Finding, select
from measures import measure_late_error, measure_megabytes

FEWER_BYTES = Finding(
    "Double compression needs at most a tenth of the megabytes of Local SGD.",
    "megabytes",
    select(strategy="double_compression", partition="iid"),
    select(strategy="local_sgd", partition="iid"),
    factor=0.1,
)
EQUAL_ACCURACY = tuple(
    Finding(
        f"On {data} data, Local SGD is at most one point more accurate than double compression.",
        "test_accuracy",
        select(strategy="local_sgd", partition=partition),
        select(strategy="double_compression", partition=partition),
        margin=0.01,
    )
    for partition, data in (("iid", "IID"), ("dirichlet", "Dirichlet(0.1)"))
)
SPEEDUP = tuple(
    Finding(
        f"With {name}, {clients} clients have at most twice the error of one.",
        "error",
        select(strategy=strategy, strategy__momentum=momentum, K=clients),
        select(strategy=strategy, strategy__momentum=momentum, K=1),
        factor=2,
    )
    for strategy, momentum, name in (
        ("double_compression", 0, "double compression"),
        ("double_compression", 0.9, "double compression and momentum"),
        ("local_sgd", 0, "Local SGD"),
    )
    for clients in (4, 16)
)

EXPERIMENTS = {
    "double_compression": Experiment(
        x="bytes",
        y="test_accuracy",
        columns=("test_accuracy", "uplink_bytes", "downlink_bytes"),
        findings=(FEWER_BYTES, *EQUAL_ACCURACY),
        panel="partition",
        arguments=SIX_SEEDS,
        measures=(("megabytes", measure_megabytes),),
    ),
    "compressed_speedup": Experiment(
        x="K",
        y="error",
        columns=("error", "local_steps"),
        findings=SPEEDUP,
        sweeps=("", "strategy=local_sgd strategy.momentum=0"),
        page="double_compression",
        measures=(("error", measure_late_error),),
    ),
}
CLAIMS = (
    Claim(
        "It saves bytes at equal accuracy",
        "double_compression",
        (FEWER_BYTES, *EQUAL_ACCURACY),
        result="{0.lower} MB against {0.higher} MB. It loses {1.interval} of accuracy on IID"
        " data, and {2.interval} on non-IID data; limit 0.01",
        caveat="An easy task with 360 test images.",
    ),
    Claim(
        "The speedup is linear in K",
        "compressed_speedup",
        SPEEDUP[:4],
        result="with 1/16 of the steps, 16 clients have {1.interval} times the error of one, and"
        " {3.interval} with momentum; limit 2",
        caveat="One strongly convex problem with IID data. Messages keep a tenth of the values.",
    ),
)
