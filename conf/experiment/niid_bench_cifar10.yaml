# @package _global_
# NIID-Bench's label skew on CIFAR-10: 10 clients, Dirichlet(0.5), LeNet, 50 rounds of 10 epochs.
#   fedlocal -m experiment=niid_bench_cifar10 partition=niid_bench dataset.root=DIR
# https://arxiv.org/abs/2102.02079
defaults:
  - override /dataset: cifar10
  - override /model: lenet5
  - override /partition: dirichlet
  - override /strategy: fedavg
  - override /period: epochs
  - override /augment: crop_flip

K: 10
rounds: 50
batch_size: 64
batch_order: round
lr: 0.01
dataset: {normalize: unit}
partition: {alpha: 0.5, self_balancing: true}
period: {epochs: 10}
augment: {padding_mode: reflect}
strategy: {momentum: 0.9, weight_decay: 1.0e-5, weights: examples}
evaluate: {every: 1, train_examples: 1000}
per_strategy:
  fedprox: {strategy.mu: 0.001}
  scaffold: {strategy: {weights: examples, form: niid_bench}}

published:
  recipe: niid_bench_cifar10
  examples: [50000, 3, 32, 32]
  incomparable:
    - partition=dirichlet:
        Each source's numbers belong to one fixed split, and each of our seeds draws another.
        partition=niid_bench is NIID-Bench's split.
    - partition=dirichlet strategy=scaffold:
        SCAFFOLD averages its control variates uniformly, as NIID-Bench does; Flower by examples.
    - partition=dirichlet strategy=fedprox:
        Flower's FedProx is tuned over four values of mu; ours has NIID-Bench's 0.001.
  deviations:
    - NIID-Bench's table does not name its round; we take the best round, as Flower does.
      In three full runs, the last round was at most 0.11 points lower.
    - The sources end each epoch with a smaller batch. Ours are full, so a client takes 0.1 to 1.3 %
      fewer steps on NIID-Bench's split, and 1.0 % fewer on an IID split.
  sources:
    - source: NIID-Bench
      url: https://github.com/Xtra-Computing/NIID-Bench#distribution-based-label-imbalance
      statistic: best
      results:
        strategy=fedavg: 68.2
        strategy=fedprox: 67.9
        strategy=scaffold: 69.8
        strategy=fednova: 66.8
        partition=niid_bench partition.seed=2020 strategy=fedavg: 68.2
        partition=niid_bench partition.seed=2020 strategy=fedprox: 67.9
        partition=niid_bench partition.seed=2020 strategy=scaffold: 69.8
        partition=niid_bench partition.seed=2020 strategy=fednova: 66.8
    - source: Flower
      url: https://github.com/adap/flower/tree/main/baselines/niid_bench
      statistic: best
      results:
        strategy=fedavg: [62.47, 0.43]
        strategy=fedprox: [65.63, 0.08]
        strategy=scaffold: [68.08, 0.96]
        strategy=fednova: [63.89, 1.40]
        partition=iid strategy=fedavg: [71.32, 0.33]

hydra:
  sweeper:
    params:
      strategy: fedavg,fedprox,scaffold,fednova
      seed: 0,1,2
