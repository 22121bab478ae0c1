# @package _global_
# Compares the methods listed below, each at its best learning rate. docs/evidence/findings/build.py
# chooses the learning rate by validation accuracy.
#   fedlocal -m experiment=family_table
defaults:
  - override /hydra/launcher: stacked

K: 8
H: 10
steps: 1000
batch_order: round
dataset: {validation_fraction: 0.2}
evaluate: {every: 5}
goal: {target: 0.9, stop: false}
checkpoint: {every: 1000}
strategy: {weights: uniform}
per_strategy:
  fedprox: {strategy.weights: examples}
  fednova: {strategy.weights: examples}
  mime: {strategy.weights: examples}
  fedopt: {strategy.weights: examples}
hydra:
  launcher: {jobs_at_once: 45}   # all jobs of one method
  sweeper:
    params:
      strategy: >-
        local_sgd,fedprox,fednova,vrl_sgd,scaffold,feddyn,mime,slowmo,bmuf,fedopt,
        easgd,overlap_local_sgd,cocod_sgd,dynamic_averaging,async_local_sgd,
        double_compression,qsparse_local_sgd,ef_sign_sgd,power_sgd,cser,
        d_pasgd,sgp,ad_psgd,choco_sgd,sparq_sgd,squarm_sgd
      lr: 0.1,0.3,1
      partition.alpha: 0.1,1,100
      seed: 0,1,2,3,4
