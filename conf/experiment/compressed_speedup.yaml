# @package _global_
# Gives K clients 1 / K of the steps each, so a linear speedup means equal errors for all K.
#   fedlocal -m experiment=compressed_speedup
#   fedlocal -m experiment=compressed_speedup strategy=local_sgd strategy.momentum=0
# https://doi.org/10.1609/aaai.v35i9.16920
defaults:
  - override /partition: iid
  - override /model: logistic
  - override /hydra/launcher: stacked

H: 8
steps: ${ceil_div:32768,${K}}
# 0.002 K (1 - momentum), which is proportional to sqrt(K / steps).
lr: ${mul:${mul:0.002,${K}},${add:1,${mul:-1,${strategy.momentum}}}}
batch_size: 1
batch_order: replacement
model: {l2: 0.1}
strategy: {weights: uniform}
per_strategy:
  double_compression:
    uplink: {compressor: {ratio: 0.1}}
    downlink: {compressor: {ratio: 0.1}}
evaluate: {every: "${ceil_div:${rounds},128}", batch_size: 2000}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy: double_compression
      strategy.momentum: 0,0.9
      K: 1,4,16
      seed: 10,11,12
