# @package _global_
# Measures the bytes that gossip methods with equal H and momentum need to reach a target loss.
#   fedlocal -m experiment=gossip_bytes strategy.threshold=0,100,1000
#   fedlocal -m experiment=gossip_bytes strategy=d_pasgd,choco_sgd
# https://arxiv.org/abs/2005.07041
defaults:
  - override /partition: iid
  - override /strategy: squarm_sgd

K: 8
H: 5
steps: 800
batch_order: replacement
strategy: {momentum: 0.9, nesterov: true}
goal: {metric: train_loss, target: 0.02}
evaluate: {every: 1, batch_size: 2000}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy: squarm_sgd
      lr: 0.2,0.4,0.8
      seed: 10,11,12,13,14,15
