# @package _global_
# VRL-SGD that sends two bits per value in both directions, with error feedback, and clips gradients.
defaults:
  - override /strategy: vrl_sgd
  - override /uplink: two_bit
  - override /downlink: two_bit

name: Two-bit VRL-SGD
clip_norm: 3
