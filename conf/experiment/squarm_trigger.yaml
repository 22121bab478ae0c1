# @package _global_
# Measures the bytes that SQuARM-SGD needs to reach a target loss, by the threshold of its trigger.
# See gossip_bytes and trigger_bytes for tests of the paper's claims.
#   fedlocal -m experiment=squarm_trigger strategy.threshold=0,100,1000,10000
# https://arxiv.org/abs/2005.07041
defaults:
  - override /partition: iid
  - override /strategy: squarm_sgd
  - override /hydra/launcher: stacked

K: 8
steps: 500
batch_order: round
strategy: {momentum: 0.9, nesterov: true}
goal: {metric: train_loss, target: 0.02}
evaluate: {every: "${ceil_div:5,${H}}", batch_size: 2000}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy: squarm_sgd
      H: 5
      lr: 0.05,0.1,0.2,0.4,0.8
      seed: 0,1,2
