# @package _global_
# The warm start of vrl_sgd_paper: SGD with the default learning rate of the authors' program and
# their total batch size, until the training loss is that at which their curves begin.
#   fedlocal experiment=vrl_sgd_paper_start dataset.root=DIR
defaults:
  - override /dataset: mnist
  - override /model: lenet5
  - override /partition: iid
  - override /strategy: local_sgd

K: 1
H: 10
lr: 0.01
batch_size: 256
batch_order: round
steps: 2340
dataset: {size: 32}
strategy: {weight_decay: 1.0e-4, weights: uniform}
evaluate: {every: 1, train_examples: 10000}
goal: {metric: train_loss, target: 0.414}
hydra:
  run:
    dir: vrl_sgd_paper_start
