# @package _global_
# PFLlib's "practical label skew": the training and test sets are merged and divided among 20
# clients by Dirichlet(0.1), and each client tests on a quarter of its examples.
#   fedlocal -m experiment=pfllib_label_skew dataset.root=DIR
# https://github.com/TsingZ0/PFLlib
defaults:
  - override /dataset: fashion_mnist
  - override /model: cnn
  - override /partition: dirichlet
  - override /strategy: fedavg

K: 20
rounds: 2000
batch_size: 10
batch_order: round
lr: 0.005
dataset: {normalize: symmetric, merge_test: true}
model: {padding: false}
partition: {alpha: 0.1, self_balancing: true, min_size: 40, seed: 1}
strategy: {epochs: 1, weights: examples}
evaluate: {every: 1, train_examples: 1000, clients: true, client_fraction: 0.25}
per_strategy:
  fedproto: {strategy.weights: uniform}
  fedrep: {strategy.epochs: null, H: 500, model.personal_steps: 250}
  fedala: {strategy.last_tensors: 2}

published:
  recipe: pfllib_label_skew
  examples: [70000, 1, 28, 28]
  incomparable:
    - The published numbers belong to one fixed split; ours is another draw.
    - strategy=fedrep:
        FedRep takes 250 steps on the head and 250 on the body; the source takes an epoch of each.
    - strategy=fedala:
        FedALA's weights learn on a random 80%; the source takes a contiguous 80%.
    - strategy=fedproto:
        FedProto predicts with each client's last layer; the source takes the nearest prototype.
  deviations:
    - The source states no learning rate or method settings; we take its program's defaults.
    - strategy=ditto:
        Ditto's pull is 1, because the program's default of 0 would be local training.
  sources:
    - source: PFLlib
      url: https://github.com/TsingZ0/PFLlib/blob/master/docs/benchmark.html
      metric: client_accuracy_pooled
      statistic: best
      results:
        strategy=fedavg: [85.85, 0.19]
        strategy=ditto: [97.47, 0.04]
        strategy=fedper: [97.44, 0.06]
        strategy=fedrep: [97.56, 0.04]
        strategy=fedala: [97.66, 0.02]
        strategy=fedproto: [97.40, 0.02]
        strategy=fedavg dataset=cifar100: [31.89, 0.47]
        strategy=ditto dataset=cifar100: [52.87, 0.64]
        strategy=fedper dataset=cifar100: [49.63, 0.54]
        strategy=fedrep dataset=cifar100: [52.39, 0.35]
        strategy=fedala dataset=cifar100: [55.92, 0.03]
        strategy=fedproto dataset=cifar100: [52.70, 0.33]

hydra:
  sweeper:
    params:
      dataset: fashion_mnist,cifar100
      strategy: fedavg,ditto,fedper,fedrep,fedala,fedproto
      seed: 0,1,2
