# @package _global_
# FedAvg with uncompressed messages.
defaults:
  - override /strategy: fedavg

name: FedAvg
