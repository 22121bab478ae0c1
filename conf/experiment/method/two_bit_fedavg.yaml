# @package _global_
# FedAvg that sends two bits per value in both directions, with error feedback, and clips gradients.
defaults:
  - override /strategy: fedavg
  - override /uplink: two_bit
  - override /downlink: two_bit

name: Two-bit FedAvg
clip_norm: 3
