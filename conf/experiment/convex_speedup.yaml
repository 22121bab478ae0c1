# @package _global_
# Measures the error of local SGD by the number of clients, with the learning rate and the averaged
# iterates of Stich's theorem. Choose H = sqrt(steps / K).
#   fedlocal -m experiment=convex_speedup K=16 H=32
# https://arxiv.org/abs/1805.09767
defaults:
  - override /partition: iid
  - override /model: logistic
  - override /rate: stich
  - override /hydra/launcher: stacked

K: 4
H: 64
steps: 16384
batch_size: 1
batch_order: replacement
dtype: float64
model: {l2: 0.1}
# The shift is 16 times the condition number.
rate: {strong_convexity: "${model.l2}", shift: 2538}
strategy: {average_shift: "${rate.shift}", weights: uniform}
evaluate: {every: "${rounds}"}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      seed: 10,11,12,13,14,15
