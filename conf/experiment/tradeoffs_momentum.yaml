# @package _global_
# Compares local SGD and slow momentum when the clients of both keep, or both reset, their momentum.
# The second command is the synchronous baseline.
#   fedlocal -m experiment=tradeoffs_momentum
#   fedlocal -m experiment=tradeoffs_momentum strategy=local_sgd strategy.buffers=keep H=1
# https://arxiv.org/abs/2110.08133
defaults:
  - override /partition: iid
  - override /rate: step
  - override /hydra/launcher: stacked

K: 32
batch_size: 8
batch_order: round
steps: 256
strategy: {momentum: 0.9, nesterov: true, weights: uniform}
rate: {at: ["${ceil_div:${rounds},2}"]}
evaluate: {every: "${rounds}"}
checkpoint: {every: 100000}
hydra:
  launcher: {jobs_at_once: 4}
  sweeper:
    params:
      strategy: local_sgd,slowmo
      strategy.buffers: keep,reset
      H: 4,16
      lr: 0.08,0.16,0.32,0.64,1.28
      seed: 0,1,2
