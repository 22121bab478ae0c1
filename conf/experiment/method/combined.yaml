# @package _global_
# VRL-SGD that sends the top 10 % in both directions, with error feedback.
defaults:
  - override /strategy: vrl_sgd
  - override /uplink: topk
  - override /downlink: topk

name: Compressed VRL-SGD
uplink: {compressor: {ratio: 0.1}}
downlink: {compressor: {ratio: 0.1}}
