# @package _global_
# Compares the loss over simulated time when neighbors exchange models every H steps.
#   fedlocal -m experiment=periodic_gossip
# https://arxiv.org/abs/1808.07576
defaults:
  - override /strategy: d_pasgd
  - override /hydra/launcher: stacked

K: 16
steps: 1000
batch_order: round
goal: {metric: train_loss, target: 0.3, stop: false}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      partition: iid,dirichlet
      H: 1,5,20
      seed: 0,1,2
