# @package _global_
# Measures the simulated time to a target loss with and without overlap, by the learning rate.
# docs/evidence/findings/overlap_time.md adds anchor momentum and synchronous SGD.
#   fedlocal -m experiment=overlap_time
# https://arxiv.org/abs/2002.09539 and https://arxiv.org/abs/1906.12043
defaults:
  - override /partition: iid

K: 8
rounds: 80
batch_order: replacement
goal: {metric: train_loss, target: 0.1}
evaluate: {every: 1, batch_size: 2000}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,cocod_sgd,overlap_local_sgd
      strategy.momentum: 0
      H: 10
      lr: 0.1,0.2,0.4,0.8,1.6,3.2
      seed: 10,11,12,13,14,15
