# @package _global_
# niid_bench_cifar10 as it was in fedlocal 0.5, with the paper's form of SCAFFOLD.
defaults:
  - /experiment/niid_bench_cifar10
  - _self_

per_strategy:
  scaffold: {strategy: {form: paper}}
