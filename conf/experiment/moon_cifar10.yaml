# @package _global_
# MOON on CIFAR-10: 10 clients, Dirichlet(0.5), LeNet with a projection head, 100 rounds.
#   fedlocal -m experiment=moon_cifar10 dataset.root=DIR
# https://arxiv.org/abs/2103.16257
defaults:
  - override /dataset: cifar10
  - override /model: lenet5
  - override /partition: dirichlet
  - override /strategy: moon
  - override /period: epochs
  - override /augment: crop_flip

K: 10
rounds: 100
batch_size: 64
batch_order: round
lr: 0.01
dataset: {normalize: standard}
model: {projection: 256}
partition: {alpha: 0.5, self_balancing: true}
period: {epochs: 10}
augment: {padding_mode: reflect}
strategy: {momentum: 0.9, weight_decay: 1.0e-5, weights: examples}
evaluate: {every: 1, train_examples: 1000}
per_strategy:
  moon: {loss: {mu: 5, temperature: 0.5}}
  fedprox: {strategy.mu: 0.001}

published:
  recipe: moon_cifar10
  examples: [50000, 3, 32, 32]
  incomparable:
    - The published values are single runs, on another random split.
    - The source rounds each epoch down to whole batches, and weights clients by their batches.
  deviations:
    - strategy=moon:
        MOON's mu is 5, as in the source's configuration for CIFAR-10; its README lists 1.
  sources:
    - source: Flower
      url: https://github.com/adap/flower/tree/main/baselines/moon
      statistic: last
      results:
        strategy=moon: 70.71
        strategy=fedprox: 68.52

hydra:
  sweeper:
    params:
      strategy: moon,fedprox
