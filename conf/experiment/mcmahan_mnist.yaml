# @package _global_
# The FedAvg paper's perceptron on MNIST: rounds to 97 % test accuracy with 100 clients.
#   fedlocal -m experiment=mcmahan_mnist dataset.root=DIR
# McMahan et al. 2017, Table 1. https://arxiv.org/abs/1602.05629
defaults:
  - override /dataset: mnist
  - override /model: mlp
  - override /partition: iid
  - override /strategy: fedavg
  - override /period: epochs

K: 100
participation: 0.1
batch_size: 10
batch_order: round
rounds: 4000
lr: 0.1
period: {epochs: 1}
dataset: {normalize: unit}
model: {hidden: [200, 200]}
evaluate: {every: 1, train_examples: 500}
goal: {target: 0.97}

strategy: {weights: examples}
published:
  recipe: mcmahan_mnist
  examples: [60000, 1, 28, 28]
  incomparable:
    - The paper tunes its learning rates, and we found no source for them. We use 0.1 for every
      result; in a plain loop, 0.05 takes up to 1.8 times as many rounds.
  deviations:
    - The paper's numbers are as FedLab quotes them; FedLab's own runs take five local epochs.
  sources:
    - source: McMahan et al.
      url: https://github.com/SMILELab-FL/FedLab#performance--insights
      statistic: rounds_to_target
      target: 0.97
      results:
        partition=iid participation=0.01: 316
        partition=iid participation=0.1: 87
        partition=iid participation=1: 70
        partition=shards participation=0.01: 3275
        partition=shards participation=0.1: 664
        partition=shards participation=1: 380

hydra:
  sweeper:
    params:
      partition: iid,shards
      participation: 0.01,0.1,1
