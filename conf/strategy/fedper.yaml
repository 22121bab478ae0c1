# @package _global_
# FedPer: FedAvg in which each client keeps its own last layer. https://arxiv.org/abs/1912.00818
defaults:
  - fedavg@strategy
model: {personal: [last_layer]}
evaluate: {clients: true}
