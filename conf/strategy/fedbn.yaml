# @package _global_
# FedBN: FedAvg in which each client keeps its own normalization layers and their running
# statistics. https://arxiv.org/abs/2102.07623
# The authors' code weights all clients equally: strategy.weights=uniform.
defaults:
  - fedavg@strategy
model: {personal: [norm_layers], buffers: personal}
evaluate: {clients: true}
