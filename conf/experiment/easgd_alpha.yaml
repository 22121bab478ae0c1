# @package _global_
# Varies the coupling strength alpha of elastic averaging (EASGD). With K=8, the clients and the
# center variable reach consensus fastest at alpha = 2 / (K + 2) = 0.2.
#   fedlocal -m experiment=easgd_alpha
# https://arxiv.org/abs/1808.07576
defaults:
  - override /strategy: easgd
  - override /hydra/launcher: stacked

K: 8
H: 10
steps: 1000
batch_order: round
diagnostics: [consensus_distance]
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy.alpha: 0.01,0.05,0.1,0.2,0.22
      partition: iid,dirichlet
      seed: 0,1,2
