# @package _global_
# pfl_cifar10 as it was up to fedlocal 0.4, which was not the published experiment.
# Runs that those releases began resume with this file.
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
