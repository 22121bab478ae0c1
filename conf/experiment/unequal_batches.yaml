# @package _global_
# Measures the time that RI-SGD needs to reach a target loss on unequally fast clients, with equal
# batch sizes and with sizes in proportion to the speeds.
#   fedlocal -m experiment=unequal_batches
#   fedlocal -m experiment=unequal_batches 'batch_size=[8,8,32,64]' strategy.weights=batch_size
# https://proceedings.mlr.press/v97/haddadpour19a.html
defaults:
  - override /strategy: ri_sgd

K: 4
H: 10
steps: 600
batch_order: round
clock: {seconds_per_step: 0, seconds_per_example: [0.004, 0.004, 0.001, 0.0005]}
goal: {metric: train_loss, target: 0.1}
evaluate: {every: 1, batch_size: 2000}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      partition: iid,label_blocks
      batch_size: 8,28,[8,8,32,64]
      strategy.weights: uniform
      lr: 0.2,0.4,0.8,1.6
      seed: 0,1,2
