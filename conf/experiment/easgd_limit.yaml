# @package _global_
# Compares the four coupling strengths of the paper's figure 4; the last is at the stability limit.
#   fedlocal -m experiment=easgd_limit
# https://jmlr.org/papers/v22/20-147.html
defaults:
  - override /partition: iid
  - override /strategy: easgd

K: 8
H: 10
steps: 400
batch_order: round
evaluate: {every: "${rounds}"}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy.alpha: 0.01,0.1125,0.2,0.2222
      lr: 0.25,0.5,1,2
      seed: 0,1,2
