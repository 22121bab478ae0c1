# @package _global_
# Measures the fewest rounds that keep the loss of synchronous SGD after 64 to 4,096 steps. The
# learning rate is constant, so one run gives all these lengths. The second command is the baseline.
#   fedlocal -m experiment=rounds_needed
#   fedlocal -m experiment=rounds_needed strategy=local_sgd H=1
# https://arxiv.org/abs/1805.09767 and https://arxiv.org/abs/1912.12844
defaults:
  - override /model: logistic
  - override /hydra/launcher: stacked

K: 8
batch_size: 1
batch_order: round
steps: 4096
evaluate: {every: "${ceil_div:64,${H}}", batch_size: 2000}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  launcher: {jobs_at_once: 42}
  sweeper:
    params:
      strategy: local_sgd,vrl_sgd
      H: 2,4,8,16,32,64,128,256,512,1024,2048,4096
      partition: iid,label_blocks
      lr: 0.0625,0.125,0.25,0.5,1,2,4
      seed: 0,1,2
