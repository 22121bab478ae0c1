# @package _global_
# The setting of FL-Simulator's CIFAR-10 table: 100 clients, of which 10 are sampled per round.
#   fedlocal -m experiment=fl_simulator_cifar10 dataset.root=DIR
# https://github.com/woodenchild95/FL-Simulator
defaults:
  - override /dataset: cifar10
  - override /model: resnet18_gn
  - override /partition: dirichlet_prior
  - override /period: epochs
  - override /rate: exponential
  - override /augment: crop_flip

K: 100
participation: 0.1
batch_size: 50
rounds: 1000
lr: 0.1
period: {epochs: 5}
rate: {factor: 0.998}
strategy: {weight_decay: 0.001}
hydra:
  sweeper:
    params:
      strategy: fedavg,scaffold,feddyn,fedopt
      partition.alpha: 0.6,0.3,0.1
