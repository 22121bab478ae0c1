"""Gao, Xu, Huang. On the Convergence of Communication-Efficient Local SGD. AAAI 2021."""

from experiment import SIX_SEEDS, Claim, Experiment, Finding, select
from measures import measure_late_error, measure_megabytes

FEWER_BYTES = Finding(
    "Double compression needs at most a tenth of the megabytes of Local SGD.",
    "megabytes",
    select(strategy="double_compression", partition="iid"),
    select(strategy="local_sgd", partition="iid"),
    factor=0.1,
    summary="{lower:.0f} MB against {higher:.0f} MB uncompressed",
)
EQUAL_ACCURACY = tuple(
    Finding(
        f"On {data} data, Local SGD is at most one point more accurate than double compression.",
        "test_accuracy",
        select(strategy="local_sgd", partition=partition),
        select(strategy="double_compression", partition=partition),
        margin=0.01,
        summary=f"accuracy {{higher:.3f}} against {{lower:.3f}} uncompressed, on {data} data",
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
        summary=f"{{estimate:.2f}} times the error of a linear speedup, with {clients} clients",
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
        metrics=("test_accuracy", "uplink_bytes", "downlink_bytes"),
        findings=(FEWER_BYTES, *EQUAL_ACCURACY),
        panel="partition",
        arguments=SIX_SEEDS,
        measures=(("megabytes", measure_megabytes),),
    ),
    "compressed_speedup": Experiment(
        x="K",
        y="error",
        metrics=("error", "local_steps"),
        findings=SPEEDUP,
        sweeps=("", "strategy=local_sgd strategy.momentum=0"),
        page="double_compression",
        measures=(("error", measure_late_error),),
    ),
}
CLAIMS = (
    Claim(
        "It saves bytes, and loses at most one point of accuracy",
        "double_compression",
        (FEWER_BYTES, *EQUAL_ACCURACY),
        "The task is easy, and has only 360 test images.",
    ),
    Claim(
        "The speedup is linear in K",
        "compressed_speedup",
        SPEEDUP[:4][::-1],
        "The paper covers nonconvex problems, but this test is strongly convex.",
    ),
)
