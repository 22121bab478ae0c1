# @package _global_
# MOON: FedAvg with a contrastive loss that limits client drift. https://arxiv.org/abs/2103.16257
defaults:
  - fedavg@strategy
  - override /loss: moon
