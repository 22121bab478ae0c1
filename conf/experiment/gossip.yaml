# @package _global_
# Compares accuracy against communicated bytes for decentralized methods on a ring.
#   fedlocal -m experiment=gossip
# https://arxiv.org/abs/1902.00340, https://arxiv.org/abs/1910.14280,
# https://arxiv.org/abs/2005.07041
defaults:
  - override /partition: iid

K: 8
H: 5
steps: 2000
batch_order: round
hydra:
  sweeper:
    params:
      strategy: d_pasgd,choco_sgd,sparq_sgd,squarm_sgd
      seed: 0,1,2
