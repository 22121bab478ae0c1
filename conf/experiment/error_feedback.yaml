# @package _global_
# Compares compression with and without error feedback.
#   fedlocal -m experiment=error_feedback
# https://arxiv.org/abs/1901.09847 and https://arxiv.org/abs/1905.05957
defaults:
  - override /uplink: topk
  - override /downlink: topk
  - override /hydra/launcher: stacked

K: 8
H: 5
# Momentum scales a step by 1 / (1 - momentum), and this learning rate compensates for that.
lr: ${mul:0.1,${add:1,${mul:-1,${strategy.momentum}}}}
steps: 2000
batch_order: round
downlink: {error_feedback: "${uplink.error_feedback}"}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      uplink.error_feedback: true,false
      strategy.momentum: 0,0.9
      partition: iid,dirichlet
      seed: 0,1,2
