# @package _global_
# VRL-SGD with uncompressed messages.
defaults:
  - override /strategy: vrl_sgd

name: VRL-SGD
