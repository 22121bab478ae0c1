# @package _global_
# Local SGD that sends the top 10 % in both directions, with error feedback.
defaults:
  - override /strategy: double_compression

name: Double compression
uplink: {compressor: {ratio: 0.1}}
downlink: {compressor: {ratio: 0.1}}
