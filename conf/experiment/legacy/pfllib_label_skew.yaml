# @package _global_
# pfllib_label_skew as it was in fedlocal 0.5, with one step per round on FedALA's weights.
defaults:
  - /experiment/pfllib_label_skew
  - _self_

per_strategy:
  fedala: {strategy.weight_steps: 1}
