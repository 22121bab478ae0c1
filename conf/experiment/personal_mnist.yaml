# @package _global_
# Runs the best methods of experiment=personal on MNIST, with a convolutional network.
#   fedlocal -m experiment=personal_mnist dataset.root=DIR
defaults:
  - override /strategy: fedavg
  - override /dataset: mnist
  - override /model: lenet5
  - override /partition: dirichlet

K: 20
H: 10
steps: 200
batch_size: 10
batch_order: round
partition: {min_size: 15}
dataset: {limit: 10000}
evaluate: {every: 20, clients: true}
checkpoint: {every: 1000}
strategy: {weights: examples}
hydra:
  sweeper:
    params:
      strategy: fedavg,fine_tuned,ditto,apfl,per_fedavg,pfedme
      seed: 0,1,2
