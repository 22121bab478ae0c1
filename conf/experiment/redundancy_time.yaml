# @package _global_
# Measures the time that RI-SGD needs to reach a target loss. Its steps take 8 examples from each of
# three chunks, so the second command runs local SGD with batches of both 8 and 24.
#   fedlocal -m experiment=redundancy_time
#   fedlocal -m experiment=redundancy_time strategy=local_sgd batch_size=8,24
# https://proceedings.mlr.press/v97/haddadpour19a.html
K: 8
H: 20
steps: 1600
batch_order: round
clock: {seconds_per_step: 0.002, seconds_per_example: 0.001}
goal: {metric: train_loss, target: 0.1}
evaluate: {every: 1, batch_size: 2000}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      partition: iid,label_blocks
      strategy: ri_sgd
      batch_size: 8
      lr: 0.1,0.2,0.4,0.8,1.6
      seed: 0,1,2
