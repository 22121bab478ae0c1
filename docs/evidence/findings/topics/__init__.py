"""The experiments whose findings compare only means, by topic."""

from topics import (
    communication,
    drift,
    language,
    personalization,
    privacy,
    rankings,
    robustness,
    speedup,
)

TOPICS = (speedup, drift, communication, rankings, robustness, personalization, language, privacy)
UNPAIRED_EXPERIMENTS = {
    name: experiment for topic in TOPICS for name, experiment in topic.EXPERIMENTS.items()
}
