# @package _global_
# Compares methods with local steps on IID and non-IID data. For the paper's own setting, use
# experiment=vrl_sgd_mnist.
#   fedlocal -m experiment=vrl_noniid
# https://arxiv.org/abs/1912.12844
defaults:
  - override /hydra/launcher: stacked

K: 5
lr: 0.1
steps: 1000
batch_order: round
evaluate: {every: "${ceil_div:20,${H}}"}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,vrl_sgd,easgd
      partition: iid,label_blocks
      H: 1,20
      seed: 0,1,2
