"""Wang, Liang, Joshi. Overlap Local-SGD. https://arxiv.org/abs/2002.09539."""

from experiment import SECONDS, Claim, Experiment, Finding, select

OVERLAP = select(strategy="overlap_local_sgd", strategy__momentum=0)
ANCHOR_MOMENTUM = select(strategy="overlap_local_sgd", strategy__momentum=0.7)
LOCAL = select(strategy="local_sgd", H=10)


def compare_times(
    text: str, faster: dict[str, str], slower: dict[str, str], variant: str = ""
) -> Finding:
    """Return the finding that a setting needs at most 0.7 of another's time to the target."""
    summary = f"{{estimate:.2f}} times the time to a target loss{variant}"
    return Finding(text, SECONDS, faster, slower, factor=0.7, summary=summary)


BEATS_SYNCHRONOUS = compare_times(
    "With anchor momentum, overlap saves 30 % against synchronous SGD.",
    ANCHOR_MOMENTUM,
    select(H=1),
    variant=", with anchor momentum",
)
BEATS_LOCAL = compare_times(
    "With anchor momentum, overlap saves 30 % against Local SGD.",
    ANCHOR_MOMENTUM,
    LOCAL,
    variant=", with anchor momentum",
)
WITHOUT_MOMENTUM = compare_times(
    "Without anchor momentum, overlap saves 30 % against Local SGD.",
    OVERLAP,
    LOCAL,
    variant=", without anchor momentum",
)
EQUAL_EFFECTIVE_RATES = compare_times(
    "It does so at equal effective learning rates: 0.25 against 0.1.",
    OVERLAP | select(lr=0.25),
    LOCAL | select(lr=0.1),
)
COCOD = compare_times(
    "CoCoD-SGD saves 30 % against Local SGD.", select(strategy="cocod_sgd"), LOCAL
)
AUTHORS = compare_times(
    "Overlap saves 30 % against Local SGD.",
    select(strategy="overlap_local_sgd"),
    select(strategy="local_sgd"),
)
TIMES = Experiment(
    x="lr", y=SECONDS, metrics=(SECONDS, "rounds_to_target"), tuned="lr", tuned_by=SECONDS
)

EXPERIMENTS = {
    "overlap_time": TIMES._replace(
        findings=(BEATS_SYNCHRONOUS, BEATS_LOCAL, WITHOUT_MOMENTUM, EQUAL_EFFECTIVE_RATES, COCOD),
        sweeps=(
            "",
            "strategy=overlap_local_sgd strategy.momentum=0.7",
            "strategy=overlap_local_sgd lr=0.25",
            "strategy=local_sgd H=1 lr=0.4,0.8,1.6,3.2",
        ),
    ),
    "overlap_momentum": TIMES._replace(findings=(AUTHORS,), page="overlap_time"),
}
CLAIMS = (
    Claim(
        "It saves 30 % of the time of synchronous SGD",
        "overlap_time",
        (BEATS_SYNCHRONOUS,),
        "Local SGD without overlap has almost the same gain.",
    ),
    Claim(
        "It saves 30 % against Local SGD at an equal effective learning rate",
        "overlap_time",
        (EQUAL_EFFECTIVE_RATES,),
        "Neither rate is tuned, and the clock alone explains the saving.",
    ),
    Claim(
        "It saves 30 % against tuned Local SGD",
        "overlap_time",
        (BEATS_LOCAL, WITHOUT_MOMENTUM),
        "The 30 % is our criterion, and the runs have fewer than 20 rounds.",
    ),
    Claim(
        "It saves 30 % against Local SGD with the authors' K, H and momenta",
        "overlap_momentum",
        (AUTHORS,),
        "The runs are short, and use our task and clock.",
    ),
)
