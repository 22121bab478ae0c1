# @package _global_
# Compares robust aggregation rules, with and without bucketing, when 5 of 25 clients are Byzantine.
#   fedlocal -m experiment=byzantine
# https://arxiv.org/abs/2006.09365
defaults:
  - override /strategy: minibatch_sgd
  - override /attack: none
  - override /mixing: none
  - override /hydra/launcher: stacked

K: 25
H: 1
lr: 0.2
steps: 200
batch_order: round
model: {hidden: [32]}
mixing: {f: 5}
attack: {share: 0.2}
evaluate: {every: 20}
checkpoint: {every: 1000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      partition: iid,label_blocks
      attack: none,mimic,sign_flip,gaussian
      mixing: none,median,krum,geometric_median,centered_clipping
      mixing.before: "[],[bucketing]"
      seed: 0,1,2
