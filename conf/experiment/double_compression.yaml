# @package _global_
# Compares accuracy against the bytes communicated in both directions.
#   fedlocal -m experiment=double_compression
# https://arxiv.org/abs/1905.05957 and https://arxiv.org/abs/1906.02367
K: 8
H: 5
lr: 0.1
steps: 2000
batch_order: round
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,qsparse_local_sgd,double_compression
      partition: iid,dirichlet
      seed: 0,1,2
