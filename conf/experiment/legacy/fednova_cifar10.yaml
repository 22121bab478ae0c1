# @package _global_
# fednova_cifar10 as it was in fedlocal 0.5, with the paper's server step.
defaults:
  - /experiment/fednova_cifar10
  - _self_

per_strategy:
  fednova: {strategy.form: paper}
