# @package _global_
# Repeats experiment=family_table on MNIST, with each method at its best learning rate. It omits
# mime, whose full-batch gradients take too long.
#   fedlocal -m experiment=family_table_mnist dataset.root=DIR
defaults:
  - override /dataset: mnist
  - override /hydra/launcher: stacked

K: 8
H: 10
steps: 200
batch_order: round
model: {hidden: [32]}
dataset: {validation_fraction: 0.05}
evaluate: {every: 20, train_examples: 1000}
checkpoint: {every: 1000}
strategy: {weights: uniform}
per_strategy:
  fedprox: {strategy.weights: examples}
  fednova: {strategy.weights: examples}
  fedopt: {strategy.weights: examples}
hydra:
  launcher: {jobs_at_once: 30}   # all jobs of one method
  sweeper:
    params:
      strategy: >-
        local_sgd,fedprox,fednova,vrl_sgd,scaffold,feddyn,slowmo,bmuf,fedopt,
        easgd,overlap_local_sgd,cocod_sgd,dynamic_averaging,async_local_sgd,
        double_compression,qsparse_local_sgd,ef_sign_sgd,power_sgd,cser,
        d_pasgd,sgp,ad_psgd,choco_sgd,sparq_sgd,squarm_sgd
      lr: 0.03,0.1,0.3
      partition.alpha: 0.1,100
      seed: 0,1,2,3,4
