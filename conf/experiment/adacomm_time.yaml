# @package _global_
# Compares AdaComm with constant periods over 40 simulated seconds. A synchronization takes as long
# as 4 local steps.
#   fedlocal -m experiment=adacomm_time
#   fedlocal -m experiment=adacomm_time strategy=local_sgd H=1
# https://arxiv.org/abs/1810.08313
defaults:
  - override /model: logistic

K: 8
rounds: 1000
goal: {metric: sim_seconds, target: 40}
lr: 0.2
batch_order: replacement
model: {l2: 0.01}
partition: {alpha: 0.3}
# With these weights, the clients minimize the measured objective.
strategy: {weights: examples}
per_strategy:
  adacomm:
    strategy: {unit: seconds, block: 4}
clock: {latency_seconds: 0.02, seconds_per_step: 0.01, bandwidth_bytes: .inf}
evaluate: {every: 5, batch_size: 2000}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy: adacomm,local_sgd
      H: 10
      partition: iid,dirichlet
      seed: 10,11,12,13,14,15
