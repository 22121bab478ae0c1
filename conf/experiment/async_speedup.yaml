# @package _global_
# Measures the simulated time to reach a target loss when some clients are slow (stragglers).
#   fedlocal -m experiment=async_speedup
# https://arxiv.org/abs/1805.09767 (algorithm 2)
defaults:
  - override /partition: iid
  - override /hydra/launcher: stacked

K: 16
steps: 2000
batch_order: round
goal: {metric: train_loss, target: 0.1}
evaluate: {every: "${ceil_div:16,${H}}"}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,async_local_sgd
      clock.spread: 0,0.5,1
      H: 4,16
      lr: 0.1,0.3
      seed: 0,1,2
