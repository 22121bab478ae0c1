# @package _global_
# Compares the training loss of AdaComm and local SGD over simulated time. A synchronization takes
# as long as 4 local steps, and a run with a constant period takes 40 simulated seconds.
#   fedlocal -m experiment=adacomm
# https://arxiv.org/abs/1810.08313
defaults:
  - override /model: logistic
  - override /hydra/launcher: stacked

K: 8
steps: ${mul:${H},${ceil_div:4000,${add:4,${H}}}}
batch_order: round
lr: 0.2
model: {l2: 0.01}
partition: {alpha: 0.3}
evaluate: {every: "${ceil_div:10,${H}}"}
goal: {metric: train_loss, target: 0.3, stop: false}
clock: {latency_seconds: 0.02, seconds_per_step: 0.01, bandwidth_bytes: .inf}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,adacomm
      H: 1,10,50
      seed: 0,1,2
