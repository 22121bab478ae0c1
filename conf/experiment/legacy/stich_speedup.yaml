# @package _global_
# stich_speedup as it was up to fedlocal 0.5: a model with a bias, and 2 K messages of 1/25 second.
defaults:
  - override /dataset: libsvm
  - override /model: logistic
  - override /partition: iid
  - override /hydra/launcher: stacked

model: {l2: 2.0e-5}
steps: 2500
strategy: {average_shift: 100}
goal: {metric: train_loss, target: 0.1}
evaluate: {every: "${ceil_div:16,${H}}"}
clock:
  seconds_per_step: ${batch_size}
  latency_seconds: ${div:${K},25}
  bandwidth_bytes: .inf
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      K: 1,4,16
      H: 1,4,16,64
      batch_size: 1,16
      lr: 0.1,0.3,1,3,10
      seed: 0,1,2
