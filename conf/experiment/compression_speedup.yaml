# @package _global_
# Measures how the rounds that double compression needs to reach a target loss depend on the number
# of clients. See compressed_speedup for a test of the paper's claim.
#   fedlocal -m experiment=compression_speedup
# https://doi.org/10.1609/aaai.v35i9.16920
defaults:
  - override /partition: iid
  - override /model: logistic
  - override /hydra/launcher: stacked

batch_size: 1
batch_order: round
H: 8
steps: 3200
strategy: {weights: uniform}
per_strategy:
  double_compression:
    uplink: {compressor: {ratio: 0.1}}
    downlink: {compressor: {ratio: 0.1}}
goal: {metric: train_loss, target: 0.15}
evaluate: {every: "${ceil_div:8,${K}}", batch_size: 2000}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy: double_compression
      strategy.momentum: 0
      K: 1,4,16
      lr: 0.03,0.06,0.12,0.24,0.48,0.96
      seed: 0,1,2
