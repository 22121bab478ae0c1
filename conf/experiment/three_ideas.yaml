# @package _global_
# Compares FedAvg, VRL-SGD, double compression and their combination, with and without copies of
# the examples. Without -m, it runs the combination once.
#   fedlocal -m experiment=three_ideas
defaults:
  - /experiment/method: combined
  - _self_

K: 8
H: 20
steps: 400
redundancy: 0.25
batch_order: replacement
strategy: {weights: uniform}
evaluate: {every: "${ceil_div:40,${H}}"}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      redundancy: 0,0.25
      K: 4,8
      H: 5,20
      experiment/method: fedavg,vrl_sgd,double_compression,combined
      partition.alpha: 0.1,1
      seed: 10,11,12
