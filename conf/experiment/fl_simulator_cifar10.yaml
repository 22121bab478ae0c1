# @package _global_
# FL-Simulator's CIFAR-10 table: 100 clients, of which each takes part with probability 0.1, and
# torchvision's ResNet-18 with GroupNorm.
#   fedlocal -m experiment=fl_simulator_cifar10 dataset.root=DIR
# dirichlet_prior multiplies alpha by the class frequencies, so the table's columns Dir-0.6, Dir-0.3
# and Dir-0.1 are partition.alpha=6, 3 and 1. The default strategy, local_sgd, equals FedAvg here.
# https://github.com/woodenchild95/FL-Simulator
defaults:
  - override /dataset: cifar10
  - override /model: resnet18
  - override /partition: dirichlet_prior
  - override /sampling: poisson
  - override /period: epochs
  - override /rate: exponential
  - override /augment: crop_flip

K: 100
participation: 0.1
batch_size: 50
batch_order: round
rounds: 1000
lr: 0.1
clip_norm: 10
dataset: {normalize: standard}
model: {norm: group, groups: 2}
partition: {alpha: 6}
augment: {crop_probability: 0.5}
period: {epochs: 5}
rate: {factor: 0.998}
strategy: {weight_decay: 0.001, weights: uniform}
evaluate: {every: 1, train_examples: 1000}
per_strategy:
  fedavg: {strategy.weights: examples}
  fedadam: {strategy: {server_lr: 0.1, tau: 0.01, initial_accumulator: 0, weights: examples}}
  feddyn: {strategy.alpha: 0.1, rate.factor: 0.9995}
  fedsmoo: {strategy: {alpha: 0.1, rho: 0.1, decay_in_sam: false}}

published:
  recipe: fl_simulator_cifar10
  examples: [50000, 3, 32, 32]
  incomparable:
    - The source reuses the images of a class that runs out; our last clients get other classes.
    - We clip gradients before the corrections of SCAFFOLD, FedDyn and FedSMOO; the source after.
    - strategy=fedadam:
        The source lists 0.1 or 0.05 as FedAdam's server learning rate; we take 0.1.
    - strategy=feddyn:
        The source lists 0.9995 or 1 as FedDyn's learning rate decay; we take 0.9995.
  deviations:
    - The source's Dir-0.6, Dir-0.3 and Dir-0.1 are partition.alpha=6, 3 and 1.
  sources:
    - source: FL-Simulator
      url: https://github.com/woodenchild95/FL-Simulator#some-experiments
      statistic: best
      results:
        strategy=local_sgd: 80.65
        strategy=local_sgd partition.alpha=3: 79.75
        strategy=local_sgd partition.alpha=1: 77.31
        strategy=fedavg: 80.65
        strategy=fedavg partition.alpha=3: 79.75
        strategy=fedavg partition.alpha=1: 77.31
        strategy=scaffold: 83.53
        strategy=scaffold partition.alpha=3: 82.75
        strategy=scaffold partition.alpha=1: 79.92
        strategy=feddyn: 84.22
        strategy=feddyn partition.alpha=3: 83.22
        strategy=feddyn partition.alpha=1: 78.96
        strategy=fedadam: 82.56
        strategy=fedadam partition.alpha=3: 82.12
        strategy=fedadam partition.alpha=1: 77.58
        strategy=fedsmoo: 86.87
        strategy=fedsmoo partition.alpha=3: 86.04
        strategy=fedsmoo partition.alpha=1: 83.30

hydra:
  sweeper:
    params:
      strategy: fedavg,scaffold,feddyn,fedadam,fedsmoo
      partition.alpha: 6,3,1
