# @package _global_
# Compares FedAvg and VRL-SGD, each uncompressed and each with two-bit messages and clipping, with
# and without copies of the examples. Without -m, it runs two-bit VRL-SGD once, with copies.
#   fedlocal -m experiment=three_ideas_two_bit
defaults:
  - /experiment/method: two_bit_vrl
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
      experiment/method: fedavg,vrl_sgd,two_bit_fedavg,two_bit_vrl
      partition.alpha: 0.1,1
      seed: 10,11,12
