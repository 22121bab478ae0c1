# @package _global_
# fl_simulator_cifar10 as it was in fedlocal 0.5, with weight decay in FedSMOO's perturbation.
defaults:
  - /experiment/fl_simulator_cifar10
  - _self_

per_strategy:
  fedsmoo: {strategy: {decay_in_sam: true}}
