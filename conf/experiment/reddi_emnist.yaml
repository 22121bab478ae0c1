# @package _global_
# Character recognition on federated EMNIST as in Reddi et al.: each writer is a client, 10 per
# round. DIR holds LEAF's FEMNIST. Only FedAvg has a published value here.
#   fedlocal -m experiment=reddi_emnist dataset.path=DIR
# Hyperparameters: https://github.com/google-research/federated/tree/master/optimization
defaults:
  - override /dataset: leaf
  - override /model: dropout_cnn
  - override /strategy: fedavg
  - override /period: epochs

participation: 0.003  # 10 clients of 3,334 to 3,666 writers
rounds: 1500
batch_size: 20
batch_order: round
lr: 0.1
dataset: {num_classes: 62, normalize: unit}
model: {variant: reddi}
evaluate: {every: 50, train_examples: 1000}
strategy: {weights: examples}
per_strategy:
  # The learning rates are 10^-1.5 and 10^-2.5.
  fedadam: &adaptive
    lr: 0.03162
    strategy: {server_lr: 0.003162, beta2: 0.999, tau: 0.0001, initial_accumulator: 0}
    strategy.bias_correction: true
  fedyogi: *adaptive

published:
  recipe: reddi_emnist
  incomparable:
    - The published value is for another version of the data, TensorFlow Federated's 3,400 writers.
    - All our batches are full; the source ends each epoch with a smaller batch.
  deviations:
    - The paper averages the last 100 rounds; we take the last round.
  sources:
    - source: Reddi et al., quoted by FedML
      url: https://github.com/FedML-AI/FedML/blob/15f6fbbc725db23e9c58b95ecdce505679e59c98/benchmark/README.md
      statistic: last
      results:
        strategy=fedavg: 84.9

hydra:
  sweeper:
    params:
      strategy: fedavg,fedadam,fedyogi
