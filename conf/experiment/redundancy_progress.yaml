# @package _global_
# Compares RI-SGD and local SGD at equal work: RI-SGD takes 8 examples from each of three chunks.
#   fedlocal -m experiment=redundancy_progress
#   fedlocal -m experiment=redundancy_progress strategy=local_sgd batch_size=24
# https://proceedings.mlr.press/v97/haddadpour19a.html
K: 8
H: 20
steps: 200
batch_order: replacement
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      partition: iid,label_blocks
      strategy: ri_sgd
      batch_size: 8
      lr: 0.2,0.4,0.8,1.6
      seed: 10,11,12,13,14,15
