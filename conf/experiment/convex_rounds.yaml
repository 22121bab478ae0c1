# @package _global_
# Compares H = sqrt(steps / K) with synchronous SGD, in the setting of convex_speedup.
#   fedlocal -m experiment=convex_rounds steps=1024 H=1,16
# https://arxiv.org/abs/1805.09767
defaults:
  - convex_speedup
  - _self_
  - override /hydra/launcher: stacked

steps: 1024
hydra:
  sweeper:
    params:
      H: 1,16
      seed: 10,11,12,13
