# @package _global_
# Measures the simulated time to a target loss with the settings of Overlap-Local-SGD's authors.
#   fedlocal -m experiment=overlap_momentum
# https://arxiv.org/abs/2002.09539
defaults:
  - override /partition: iid

K: 16
H: 2
rounds: 80
batch_order: replacement
strategy: {weights: uniform}
per_strategy:
  local_sgd:
    strategy: {momentum: 0.9, nesterov: true}
  overlap_local_sgd:
    strategy: {momentum: 0.7, local_momentum: 0.9}
clock: {seconds_per_step: 0.05}
goal: {metric: train_loss, target: 0.1}
evaluate: {every: 1, batch_size: 2000}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy: local_sgd,overlap_local_sgd
      lr: 0.1,0.2,0.4,0.8,1.6
      seed: 10,11,12,13,14,15
