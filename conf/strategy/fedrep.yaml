# @package _global_
# FedRep: the last layer is personalized (it stays on its client). In each round a client trains the
# last layer first, and then the shared layers.
# https://arxiv.org/abs/2102.07078
defaults:
  - fedavg@strategy
model: {personal: [last_layer], personal_steps: "${ceil_div:${H},2}"}
evaluate: {clients: true}
