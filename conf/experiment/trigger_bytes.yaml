# @package _global_
# Compares bytes and accuracy after equal steps, by the threshold of SQuARM-SGD's trigger.
#   fedlocal -m experiment=trigger_bytes
#   fedlocal -m experiment=trigger_bytes strategy.threshold=0 H=10
# https://arxiv.org/abs/2005.07041
defaults:
  - override /partition: iid
  - override /strategy: squarm_sgd

K: 8
steps: 500
lr: 0.4
batch_order: replacement
evaluate: {every: "${ceil_div:50,${H}}"}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy.threshold: 0,100,1000
      H: 5
      seed: 10,11,12,13,14,15
