# @package _global_
# Gives K clients with sorted classes 1 / K of the steps each, so a linear speedup means equal
# errors for all K.
#   fedlocal -m experiment=noniid_speedup
# https://arxiv.org/abs/1912.12844
defaults:
  - override /partition: label_blocks
  - override /model: logistic
  - override /hydra/launcher: stacked

H: 8
steps: ${ceil_div:32768,${K}}
lr: ${mul:0.002,${K}}
batch_size: 1
batch_order: replacement
model: {l2: 0.1}
evaluate: {every: "${ceil_div:${rounds},128}", batch_size: 2000}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,vrl_sgd
      K: 1,4,16
      seed: 10,11,12
