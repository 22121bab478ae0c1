# @package _global_
# The usual table of papers on personalized federated learning: each client is evaluated on its own
# test examples.
#   fedlocal -m experiment=personal partition.alpha=0.1,1
#   fedlocal -m experiment=personal partition=classes_per_client
defaults:
  - override /strategy: fedavg
  - override /partition: dirichlet

K: 20
H: 10
steps: 500
batch_size: 10
batch_order: round
partition: {min_size: 15}
evaluate: {every: 50, clients: true}
checkpoint: {every: 1000}
strategy: {weights: examples}
per_strategy:
  fedproto: {strategy.weights: uniform}
hydra:
  sweeper:
    params:
      strategy: >-
        fedavg,fine_tuned,local_only,fedper,fedrep,ditto,apfl,pfedme,per_fedavg,moon,fedproto
      lr: 0.03,0.1,0.3
      seed: 0,1,2
