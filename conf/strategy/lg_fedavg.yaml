# @package _global_
# LG-FedAvg: only the last layer is aggregated; all other layers are personalized (they stay on
# their client). https://arxiv.org/abs/2001.01523
defaults:
  - fedavg@strategy
model: {personal: [first_layers], buffers: personal}
evaluate: {clients: true}
