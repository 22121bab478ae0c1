"""The experiments with paired intervals, and the claims in the index, by paper."""

from papers import (
    adacomm,
    compression,
    cooperative,
    local_sgd,
    overlap,
    ri_sgd,
    scale,
    squarm_sgd,
    three_ideas,
    vrl_sgd,
)

PAPERS = {
    "The three ideas together": three_ideas,
    "Local SGD": local_sgd,
    "VRL-SGD": vrl_sgd,
    "RI-SGD": ri_sgd,
    "Double compression": compression,
    "SQuARM-SGD": squarm_sgd,
    "Cooperative SGD": cooperative,
    "AdaComm": adacomm,
    "Overlap-Local-SGD": overlap,
    "Trade-offs at scale": scale,
}
PAIRED_EXPERIMENTS = {
    name: experiment for paper in PAPERS.values() for name, experiment in paper.EXPERIMENTS.items()
}
