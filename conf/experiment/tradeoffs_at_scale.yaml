# @package _global_
# Compares the loss for different H and K after the same number of examples.
# See scale_accuracy for a test of the paper's claims.
#   fedlocal -m experiment=tradeoffs_at_scale strategy.momentum=0.9 strategy.nesterov=true
# https://arxiv.org/abs/2110.08133
defaults:
  - override /partition: iid
  - override /rate: step
  - override /hydra/launcher: stacked

batch_size: 8
batch_order: round
steps: ${ceil_div:8000,${K}}
# The learning rate decays once, after half of the steps, when post-local SGD switches to H steps.
rate: {at: ["${oc.select:strategy.switch_round,${ceil_div:${rounds},2}}"]}
evaluate: {every: "${rounds}"}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  launcher: {jobs_at_once: 162}
  sweeper:
    params:
      strategy: local_sgd,post_local_sgd,slowmo
      K: 4,32
      H: 1,4,16
      lr: 0.08,0.16,0.32
      seed: 0,1,2
