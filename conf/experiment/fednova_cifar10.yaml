# @package _global_
# FedNova on CIFAR-10, as Flower reproduces it: 16 clients, Dirichlet(0.1), VGG-11, 100 rounds.
#   fedlocal -m experiment=fednova_cifar10 dataset.root=DIR
# The source's "Random(2-5)" draws 2, 3 or 4 epochs, which is period.max_epochs=4.
# https://arxiv.org/abs/2007.07481
defaults:
  - override /dataset: cifar10
  - override /model: vgg11_cifar
  - override /partition: dirichlet
  - override /strategy: fednova
  - override /period: epochs
  - override /augment: crop_flip

K: 16
rounds: 100
batch_size: 32
batch_order: round
# 0.05 without momentum, and 0.02 with momentum 0.9.
lr: ${div:${add:1.5,${mul:-1,${oc.select:strategy.momentum,0}}},30}
dataset: {normalize: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}}
partition: {alpha: 0.1, self_balancing: true, seed: 2020}
period: {epochs: 2}
# The padding is black, which is -mean / std.
augment: {fill: [-2.4291, -2.4183, -2.2214]}
strategy: {weight_decay: 1.0e-4, weights: examples}
evaluate: {every: 1, train_examples: 1000}
per_strategy:
  fednova: {strategy.form: flower}

published:
  recipe: fednova_cifar10
  examples: [50000, 3, 32, 32]
  incomparable:
    - The published numbers belong to one fixed split, whose smallest client has 248 images. Ours is
      another draw, with 1,320.
    - Our learning rate is constant; the source lowers it for round 50 and round 75 only.
    - All our batches are full; the source ends each epoch with a smaller batch.
  deviations:
    - The source leaves diverged runs out of its means.
  sources:
    - source: Flower
      url: https://github.com/adap/flower/tree/main/baselines/fednova
      statistic: last
      results:
        strategy=fedavg: 62.35
        strategy=fednova: 67.04
        strategy=fedavg strategy.momentum=0.9: 70.78
        strategy=fednova strategy.momentum=0.9: 73.01
        strategy=fedavg period.max_epochs=4: 64.30
        strategy=fednova period.max_epochs=4: 70.54
        strategy=fedavg period.max_epochs=4 strategy.momentum=0.9: 72.75
        strategy=fednova period.max_epochs=4 strategy.momentum=0.9: 74.26

hydra:
  sweeper:
    params:
      strategy: fedavg,fednova
      strategy.momentum: 0,0.9
      period.max_epochs: null,4
      seed: 0,1,2
