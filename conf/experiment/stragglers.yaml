# @package _global_
# Compares methods that wait for messages with methods that do not wait, when the duration of a
# local step is random.
#   fedlocal -m experiment=stragglers
# https://arxiv.org/abs/2002.09539
defaults:
  - override /clock: shifted_exponential
  - override /partition: iid
  - override /hydra/launcher: stacked

K: 16
steps: 1000
batch_order: round
goal: {metric: train_loss, target: 0.1, stop: false}
evaluate: {every: "${ceil_div:${rounds},100}"}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,cocod_sgd,overlap_local_sgd
      clock.law.shift: 0,0.5,0.99
      seed: 0,1,2
