# @package _global_
# Compares the loss for different numbers of local steps and communication graphs.
#   fedlocal -m experiment=cooperative
# https://arxiv.org/abs/1808.07576
defaults:
  - override /strategy: d_pasgd
  - override /hydra/launcher: stacked

K: 16
steps: 1000
batch_order: round
diagnostics: [consensus_distance]
hydra:
  sweeper:
    params:
      strategy.graph: complete,exponential,ring
      H: 1,5,20
      seed: 0,1,2
