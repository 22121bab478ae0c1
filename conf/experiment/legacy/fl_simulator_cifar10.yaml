# @package _global_
# fl_simulator_cifar10 as it was up to fedlocal 0.4, which was not the published experiment.
# Runs that those releases began resume with this file.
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
