"""Published results of a protocol, as a recipe states them and as a run's summary stores them."""

from dataclasses import dataclass

from fedlocal.utils.checks import check_integer, check_number

# Key in a recipe and in a summary.
PUBLISHED = "published"
STATISTICS = ("last", "best", "smoothed", "rounds_to_target")


@dataclass(frozen=True)
class PublishedResult:
    """A result reported in a paper, and how to compute the comparable value from a run's metrics.

    Attributes:
        source: Name of the publication.
        value: The number. Accuracies are in percent.
        std: Its published standard deviation, if there is one.
        url: Where the number was read.
        metric: Column of metrics.csv.
        statistic: "last" or "best" evaluation, the exponential moving average ("smoothed"), or the
            first round that reaches `target` ("rounds_to_target").
        round: Last round that counts; None for all rounds.
        smoothing: Weight of the previous average in the moving average.
        target: Value of the metric to reach, as in metrics.csv.
    """

    source: str
    value: float
    std: float | None = None
    url: str = ""
    metric: str = "test_accuracy"
    statistic: str = "last"
    round: int | None = None
    smoothing: float = 0.9
    target: float | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for a field of the wrong kind."""
        if self.statistic not in STATISTICS:
            raise ValueError(
                f"statistic must be one of {', '.join(STATISTICS)}, got {self.statistic!r}"
            )
        for key in ("source", "url", "metric"):
            if not isinstance(getattr(self, key), str):
                raise ValueError(f"{key} must be text, got {getattr(self, key)!r}")
        check_number("a result", self.value)
        check_number("smoothing", self.smoothing, least=0)
        if self.smoothing >= 1:
            raise ValueError(f"smoothing must be below 1, got {self.smoothing}")
        if self.std is not None:
            check_number("a standard deviation", self.std, least=0)
        if self.round is not None:
            check_integer("round", self.round, 1)
        if self.statistic == "rounds_to_target":
            check_number("target", self.target)
