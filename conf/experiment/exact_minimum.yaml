# @package _global_
# Shows which methods converge to the exact minimum when the clients' losses differ in curvature.
#   fedlocal -m experiment=exact_minimum
# https://arxiv.org/abs/2301.01313 and https://arxiv.org/abs/2202.09357
defaults:
  - override /dataset: quadratic

K: 8
H: 10
lr: 0.05
steps: 6000
stop_at_steps: false   # Scaffnew takes as many rounds as the others
batch_size: 0
batch_order: round
dtype: float64
evaluate: {every: "${default_interval:${rounds},100}"}   # 100 points, whatever they cost
checkpoint: {every: "${rounds}"}
extensions:
  minimum:
    _target_: fedlocal.rounds.extensions.columns.KnownMinimum
    problem:
      _target_: fedlocal.data.quadratic
      num_clients: ${K}
      dim: ${dataset.dim}
      examples_per_client: ${dataset.examples_per_client}
      heterogeneity: ${dataset.heterogeneity}
      condition: ${dataset.condition}
      seed: ${dataset.seed}
strategy: {weights: uniform}
per_strategy:
  fedavg: {strategy.weights: examples}
hydra:
  sweeper:
    params:
      strategy: fedavg,scaffold,vrl_sgd,scaffnew
      seed: 0,1,2
