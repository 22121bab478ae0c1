# @package _global_
# FedAvg in FedMLB's setting: CIFAR-100, 100 clients of 500 images, 5 per round, ResNet-18 with
# GroupNorm. dirichlet_prior multiplies alpha by the class frequencies, so Dir(0.3) is alpha 30.
#   fedlocal experiment=fedmlb_cifar100 dataset.root=DIR
# https://github.com/jinkyu032/FedMLB
defaults:
  - override /dataset: cifar100
  - override /model: resnet18_gn
  - override /partition: dirichlet_prior
  - override /strategy: fedavg
  - override /period: epochs
  - override /rate: exponential
  - override /augment: crop_flip

K: 100
participation: 0.05
rounds: 1000
batch_size: 50
batch_order: round
lr: 0.1
clip_norm: 10
# The authors normalize CIFAR-100 with the constants of CIFAR-10.
dataset: {normalize: {mean: [0.4914, 0.4822, 0.4465], std: [0.2470, 0.2435, 0.2616]}}
model: {init: random}
partition: {alpha: 30, per_example: true, seed: 0}
period: {epochs: 5}
rate: {factor: 0.998}
# The padding is black, which is -mean / std.
augment: {rotation: 10, fill: [-1.9895, -1.9803, -1.7068]}
strategy: {weight_decay: 0.001, weights: examples}
evaluate: {every: 1, train_examples: 1000}

published:
  recipe: fedmlb_cifar100
  examples: [50000, 3, 32, 32]
  incomparable:
    - The published numbers belong to one fixed split; ours is another draw of the same kind.
  deviations:
    - We follow the authors' code; Flower's differs in normalization, padding and weight decay.
  sources:
    - &paper
      source: FedMLB
      url: https://github.com/adap/flower/tree/main/baselines/fedmlb#table-1a-and-table-2
      statistic: smoothed
      smoothing: 0.9
      round: 500
      results: {strategy=fedavg: 41.88}
    - {<<: *paper, round: 1000, results: {strategy=fedavg: 47.83}}
    - {<<: *paper, source: Flower, results: {strategy=fedavg: 44.52}}
    - {<<: *paper, source: Flower, round: 1000, results: {strategy=fedavg: 49.15}}
