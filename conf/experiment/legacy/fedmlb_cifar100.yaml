# @package _global_
# fedmlb_cifar100 as it was in fedlocal 0.5, with the split of Hsu et al.
defaults:
  - /experiment/fedmlb_cifar100
  - _self_

partition: {per_example: false}
