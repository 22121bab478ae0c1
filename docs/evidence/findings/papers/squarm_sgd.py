"""Singh et al. SQuARM-SGD. https://arxiv.org/abs/2005.07041."""

from functools import partial

from dot_plot import draw_dots
from experiment import Claim, Experiment, Finding, select
from measures import measure_megabytes

BYTES = "bytes_to_target"
BYTES_RATIO = "{estimate:.2f} times the bytes to a target loss"

BEATS_GOSSIP = Finding(
    "With a threshold of 100, SQuARM-SGD needs fewer bytes than uncompressed gossip.",
    BYTES,
    select(strategy__threshold=100),
    select(strategy="d_pasgd"),
    summary=BYTES_RATIO,
)
BEATS_CHOCO = Finding(
    "It needs fewer bytes than CHOCO-SGD.",
    BYTES,
    select(strategy__threshold=100),
    select(strategy="choco_sgd", uplink="sign"),
    summary=BYTES_RATIO,
)
EQUAL_COMPRESSORS = BEATS_CHOCO._replace(
    text="It needs fewer bytes than CHOCO-SGD with the same compressor.",
    higher=select(strategy="choco_sgd", uplink="signtopk"),
    # The bytes of this baseline still fall at the smallest learning rate tried.
    is_testable=False,
)
TRIGGER_TO_TARGET = Finding(
    "A threshold of 1,000 saves at least a tenth of the bytes of a threshold of 0.",
    BYTES,
    select(strategy__threshold=1000),
    select(strategy__threshold=0),
    factor=0.9,
    summary=BYTES_RATIO,
)


def compare_with_always_sending(name: str, threshold: int, period: int) -> tuple[Finding, Finding]:
    """Return the findings that a setting saves bytes, and that it keeps the accuracy."""
    sparing = select(strategy__threshold=threshold, H=period)
    always = select(strategy__threshold=0, H=5)
    return (
        Finding(
            f"{name} saves at least a tenth of the bytes.",
            "megabytes",
            sparing,
            always,
            factor=0.9,
            summary="{estimate:.2f} times the bytes after equal steps",
        ),
        Finding(
            f"{name} loses at most one point of accuracy.",
            "test_accuracy",
            always,
            sparing,
            margin=0.01,
            summary="accuracy {higher:.3f} against {lower:.3f} without the trigger",
        ),
    )


TRIGGER = compare_with_always_sending("A threshold of 1,000", threshold=1000, period=5)

EXPERIMENTS = {
    "gossip_bytes": Experiment(
        x="method",
        y=BYTES,
        metrics=(BYTES, "rounds_to_target", "test_accuracy"),
        findings=(BEATS_GOSSIP, BEATS_CHOCO, EQUAL_COMPRESSORS, TRIGGER_TO_TARGET),
        tuned="lr",
        tuned_by=BYTES,
        sweeps=(
            "strategy.threshold=0,100,1000",
            "strategy=d_pasgd,choco_sgd",
            "strategy=choco_sgd uplink=signtopk",
        ),
        page="gossip",
        draw=partial(draw_dots, metric=BYTES, keys=["strategy", "strategy.threshold", "uplink"]),
    ),
    "trigger_bytes": Experiment(
        x="bytes",
        y="test_accuracy",
        metrics=("megabytes", "test_accuracy", "train_loss"),
        findings=(
            *compare_with_always_sending("A threshold of 100", threshold=100, period=5),
            *TRIGGER,
            *compare_with_always_sending("H=10 without a trigger", threshold=0, period=10),
        ),
        sweeps=("", "strategy.threshold=0 H=10"),
        page="gossip",
        measures=(("megabytes", measure_megabytes),),
    ),
}
CLAIMS = (
    Claim(
        "It needs fewer bits than uncompressed gossip",
        "gossip_bytes",
        (BEATS_GOSSIP,),
        "It needs twice as many rounds.",
    ),
    Claim(
        "With a threshold of 100, it needs fewer bits than CHOCO-SGD with sign compression",
        "gossip_bytes",
        (BEATS_CHOCO,),
        "With a threshold of 1,000, the bytes are about equal.",
    ),
    Claim(
        "It needs fewer bits than CHOCO-SGD with the same compressor",
        "gossip_bytes",
        (EQUAL_COMPRESSORS,),
        "CHOCO-SGD may be better at a smaller learning rate than we tried.",
    ),
    Claim(
        "The trigger saves bits, and loses at most one point of accuracy",
        "trigger_bytes",
        TRIGGER,
        "Doubling H saves more bits.",
    ),
    Claim(
        "The trigger saves a tenth of the bits to a target loss",
        "gossip_bytes",
        (TRIGGER_TO_TARGET,),
        "This is our stricter reading, with one constant threshold.",
    ),
)
