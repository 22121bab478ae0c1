# @package _global_
# flamby_heart as it was in fedlocal 0.5, without FLamby's settings for FedAdagrad.
defaults:
  - /experiment/flamby_heart
  - _self_

per_strategy:
  fedadagrad:
    lr: 0.001
    strategy: {server_lr: 0.1, beta1: 0.0, tau: 0.001, initial_accumulator: null}
hydra:
  sweeper:
    params:
      strategy: fedavg,fedprox,scaffold,fedadam,fedyogi
