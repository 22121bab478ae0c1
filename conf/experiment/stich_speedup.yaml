# @package _global_
# Measures the simulated time to reach a target loss for different K and H. The gradient of one
# example takes one second, and a synchronization takes 2 (K - 1) messages of 25 seconds each.
#   fedlocal -m experiment=stich_speedup dataset.path=w8a
# https://arxiv.org/abs/1805.09767
defaults:
  - override /dataset: libsvm
  - override /model: logistic
  - override /partition: iid
  - override /hydra/launcher: stacked

dataset: {test_fraction: 0}
model: {l2: 2.0e-5, bias: false}
steps: 3072
batch_order: round
strategy: {average_shift: 100, weights: uniform}
# 0.05 above the minimum on w8a, 0.126.
goal: {metric: train_loss, target: 0.176}
evaluate: {every: "${ceil_div:16,${H}}", train_examples: 0, batch_size: 2000}
clock:
  seconds_per_step: ${batch_size}
  latency_seconds: ${mul:25,${add:${K},-1}}
  bandwidth_bytes: .inf
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      K: 1,4,16
      H: 1,4,16,64,256
      batch_size: 1,16
      lr: 0.1,0.3,1,3,10
      seed: 0,1,2
