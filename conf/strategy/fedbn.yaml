# @package _global_
# FedBN: FedAvg in which each client keeps its own normalization layers and their running
# statistics. https://arxiv.org/abs/2102.07623
defaults:
  - fedavg@strategy
model: {personal: [norm_layers], buffers: personal}
evaluate: {clients: true}
