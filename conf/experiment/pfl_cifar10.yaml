# @package _global_
# The setting of pfl-research's CIFAR-10 benchmark: 1000 clients with 50 images each, and 50 clients
# sampled per round.
#   fedlocal experiment=pfl_cifar10 dataset.root=DIR
# https://arxiv.org/abs/2404.06430
defaults:
  - override /dataset: cifar10
  - override /model: cnn
  - override /partition: iid
  - override /strategy: fedavg
  - override /period: epochs

K: 1000
participation: 0.05
batch_size: 10
rounds: 1500
lr: 0.1
strategy: {weights: uniform}
evaluate: {every: 10}
