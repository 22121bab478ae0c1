# @package _global_
# Compares local SGD with methods that overlap communication and computation.
#   fedlocal -m experiment=overlap
# https://arxiv.org/abs/2002.09539 and https://arxiv.org/abs/1906.12043
K: 8
H: 10
lr: 0.1
steps: 2000
batch_order: round
clock: {latency_seconds: 0.05, seconds_per_step: 0.01}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,cocod_sgd,overlap_local_sgd
      partition: iid,dirichlet
      seed: 0,1,2
