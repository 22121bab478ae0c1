# @package _global_
# Measures the effect of copying examples to other clients, with and without a client that fails
# permanently.
#   fedlocal -m experiment=redundancy
# https://proceedings.mlr.press/v97/haddadpour19a.html
defaults:
  - override /partition: redundant
  - override /partition@partition.base: label_blocks
  - override /hydra/launcher: stacked

K: 8
H: 20
steps: 1000
batch_order: round
evaluate: {every: "${default_interval:${rounds},100}"}   # also with small batches
diagnostics: [gradient_diversity]
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      partition.mu: 0,0.125,0.25,0.5
      faults: none,dead
      seed: 0,1,2
