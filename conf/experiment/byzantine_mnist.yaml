# @package _global_
# The setting of the paper's table of robust aggregation rules on MNIST, in which 5 of 25 clients
# copy an honest client. One run takes 15 minutes to an hour on one core.
#   fedlocal -m experiment=byzantine_mnist dataset.root=DIR
# https://arxiv.org/abs/2006.09365
defaults:
  - override /strategy: minibatch_sgd
  - override /dataset: mnist
  - override /model: dropout_cnn
  - override /partition: honest_only
  - override /partition@partition.base: label_blocks
  - override /attack: mimic
  - override /mixing: none

K: 25
H: 1
lr: 0.01
batch_size: 32
batch_order: round
steps: 600
partition: {dishonest: 5, copies: 1}
mixing: {f: 5}
attack: {clients: [20, 21, 22, 23, 24]}
evaluate: {every: 30, train_examples: 1000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      partition@partition.base: iid,label_blocks
      mixing: none,krum,median,geometric_median,centered_clipping
      mixing.before: "[],[bucketing]"
      seed: 0,1,2
