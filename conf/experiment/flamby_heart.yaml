# @package _global_
# FLamby's Fed-Heart-Disease benchmark: logistic regression on the patients of four hospitals.
#   fedlocal -m experiment=flamby_heart dataset.path=DIR
defaults:
  - override /dataset: flamby_heart
  - override /loss: bce
  - override /strategy: fedavg
  - override /hydra/launcher: stacked

H: 100
rounds: 15
batch_size: 4
batch_order: round
lr: 0.001
model: {init: random}
evaluate: {clients: true, every: 5}
strategy: {weights: examples}
per_strategy:
  fedprox: {strategy.mu: 0.01}
  scaffold: {strategy.weights: examples}
  fedadam:
    lr: 0.01
    strategy: &server {server_lr: 0.01, beta2: 0.999, tau: 1.0e-8, initial_accumulator: 0.0}
  fedyogi: {lr: 0.003162, strategy: *server}
  fedadagrad:
    lr: 0.003162
    strategy: {server_lr: 0.316228, beta1: 0.9, tau: 1.0e-8, initial_accumulator: 0.0}

published:
  recipe: flamby_heart
  examples: [486, 13]
  deviations:
    - FLamby continues a pass over the data in the next round and keeps its short last batch. We
      shuffle in every round and drop that batch. In a plain loop over 200 seeds, this changes the
      results of FedAvg and of the adaptive methods by less than 0.1 points.
    - The seeds give other initial weights than FLamby's, and these decide most of the spread.
  sources:
    - source: FLamby
      url: https://github.com/owkin/FLamby/tree/main/flamby/results/results_benchmark_fed_heart_disease
      metric: client_accuracy_mean
      statistic: last
      # Mean and standard deviation over five seeds of the mean over the hospitals.
      results:
        strategy=fedavg: [68.5, 2.8]
        strategy=fedprox: [68.5, 2.8]
        strategy=scaffold: [68.4, 2.8]
        strategy=fedadam: [72.6, 1.4]
        strategy=fedyogi: [73.1, 1.3]
        strategy=fedadagrad: [73.1, 1.3]

hydra:
  sweeper:
    params:
      strategy: fedavg,fedprox,scaffold,fedadam,fedyogi,fedadagrad
      seed: 0,1,2,3,4
