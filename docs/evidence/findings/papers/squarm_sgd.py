"""Singh et al. SQuARM-SGD. https://arxiv.org/abs/2005.07041."""

from functools import partial

from dot_plot import draw_dots
from experiment import Claim, Experiment, Finding, select
from measures import measure_megabytes

BYTES = "bytes_to_target"

BEATS_GOSSIP = Finding(
    "With a threshold of 100, SQuARM-SGD needs fewer bytes than uncompressed gossip.",
    BYTES,
    select(strategy__threshold=100),
    select(strategy="d_pasgd"),
)
BEATS_CHOCO = Finding(
    "It needs fewer bytes than CHOCO-SGD.",
    BYTES,
    select(strategy__threshold=100),
    select(strategy="choco_sgd", uplink="sign"),
)
EQUAL_COMPRESSORS = BEATS_CHOCO._replace(
    text="It needs fewer bytes than CHOCO-SGD with the same compressor.",
    higher=select(strategy="choco_sgd", uplink="signtopk"),
)
TRIGGER_TO_TARGET = Finding(
    "A threshold of 1,000 saves at least a tenth of the bytes of a threshold of 0.",
    BYTES,
    select(strategy__threshold=1000),
    select(strategy__threshold=0),
    factor=0.9,
)


def compare_with_always_sending(name: str, threshold: int, period: int) -> tuple[Finding, Finding]:
    """Return the findings that a setting saves bytes, and that it keeps the accuracy."""
    sparing = select(strategy__threshold=threshold, H=period)
    always = select(strategy__threshold=0, H=5)
    return (
        Finding(
            f"{name} saves at least a tenth of the bytes.", "megabytes", sparing, always, factor=0.9
        ),
        Finding(
            f"{name} loses at most one point of accuracy.",
            "test_accuracy",
            always,
            sparing,
            margin=0.01,
        ),
    )


TRIGGER = compare_with_always_sending("A threshold of 1,000", threshold=1000, period=5)

EXPERIMENTS = {
    "gossip_bytes": Experiment(
        x="method",
        y=BYTES,
        columns=(BYTES, "rounds_to_target", "test_accuracy"),
        compared=("strategy", "uplink"),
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
        columns=("megabytes", "test_accuracy", "train_loss"),
        compared=("strategy.threshold", "H"),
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
        result="{0.interval} times the bytes to a target loss, at equal H and momentum; limit 1",
        caveat="It needs twice as many rounds.",
    ),
    Claim(
        "It needs fewer bits than CHOCO-SGD with sign compression",
        "gossip_bytes",
        (BEATS_CHOCO,),
        result="{0.interval} times the bytes at equal H and momentum; limit 1",
        caveat="A threshold of 100; with 1,000 the bytes are about equal. The gossip step size"
        " is not tuned.",
    ),
    Claim(
        "It needs fewer bits than CHOCO-SGD with the same compressor",
        "gossip_bytes",
        (EQUAL_COMPRESSORS,),
        result="{0.interval} times the bytes at equal H and momentum; limit 1",
        caveat="The gain is about the same without the trigger. CHOCO-SGD's best learning rate"
        " is the smallest one tried.",
    ),
    Claim(
        "The trigger saves bits at similar accuracy",
        "trigger_bytes",
        TRIGGER,
        result="after equal steps, {0.interval} times the bytes; limit 0.9. It loses"
        " {1.interval} of accuracy; limit 0.01",
        caveat="A threshold of 1,000 on an easy task, where doubling H saves more. This"
        " threshold triples the training loss, and a threshold of 100 misses the limit on"
        " bytes.",
    ),
    Claim(
        "The trigger also saves bits to a target loss",
        "gossip_bytes",
        (TRIGGER_TO_TARGET,),
        result="{0.interval} times the bytes; limit 0.9",
        caveat="Our stricter reading, with one constant threshold.",
    ),
)
