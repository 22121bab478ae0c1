# @package _global_
# NIID-Bench's label skew on Fashion-MNIST: FedAvg as in niid_bench_cifar10, without augmentation.
#   fedlocal experiment=niid_bench_fashion_mnist dataset.root=DIR
# https://arxiv.org/abs/2102.02079
defaults:
  - override /dataset: fashion_mnist
  - override /model: lenet5
  - override /partition: dirichlet
  - override /strategy: fedavg
  - override /period: epochs

K: 10
rounds: 50
batch_size: 64
batch_order: round
lr: 0.01
dataset: {normalize: unit}
model: {padding: false}
partition: {alpha: 0.5, self_balancing: true}
period: {epochs: 10}
strategy: {momentum: 0.9, weight_decay: 1.0e-5, weights: examples}
evaluate: {every: 1, train_examples: 1000}

published:
  recipe: niid_bench_fashion_mnist
  examples: [60000, 1, 28, 28]
  incomparable:
    - Flower's program has one fixed split by default, and each of our seeds draws another.
  deviations:
    - All our batches are full, so we take up to 1 step less in each epoch of about 94 steps.
  sources:
    - source: Flower
      url: https://github.com/adap/flower/tree/main/baselines/niid_bench
      statistic: best
      results:
        strategy=fedavg: [88.09, 0.29]
