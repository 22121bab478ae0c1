# @package _global_
# Repeats the hardest setting of experiment=three_ideas_two_bit on MNIST, with a grid of learning
# rates.
#   fedlocal -m experiment=three_ideas_two_bit_mnist dataset.root=DIR
defaults:
  - /experiment/method: two_bit_vrl
  - _self_
  - override /dataset: mnist

K: 8
H: 20
steps: 400
batch_order: replacement
model: {hidden: [32]}
dataset: {validation_fraction: 0.05}
strategy: {weights: uniform}
evaluate: {every: 4, train_examples: 5000}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      redundancy: 0,0.25
      experiment/method: fedavg,vrl_sgd,two_bit_fedavg,two_bit_vrl
      lr: 0.05,0.1,0.2,0.4,0.8
      seed: 10,11,12
