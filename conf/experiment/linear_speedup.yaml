# @package _global_
# Measures how the local steps needed to reach a target loss depend on the number of clients.
# See convex_speedup and noniid_speedup for tests of the papers' claims.
#   fedlocal -m experiment=linear_speedup
# https://arxiv.org/abs/1805.09767 and https://arxiv.org/abs/1912.12844
defaults:
  - override /partition: label_blocks
  - override /model: logistic
  - override /hydra/launcher: stacked

batch_size: 1
batch_order: round
H: 5
steps: 1500
model: {l2: 0.03}
goal: {metric: train_loss, target: 0.3}
evaluate: {every: "${ceil_div:10,${H}}"}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  launcher: {jobs_at_once: 180}
  sweeper:
    params:
      strategy: local_sgd,vrl_sgd
      partition: iid,label_blocks
      K: 1,4,16
      lr: 0.02,0.04,0.08,0.16,0.32
      seed: 0,1,2
