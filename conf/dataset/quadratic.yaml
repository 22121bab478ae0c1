defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: linear

_target_: fedlocal.data.quadratic
num_clients: ${K}
dim: 20
examples_per_client: 40
heterogeneity: 1.0
condition: 10.0
seed: ${seed}
noise: 0.0   # adds noise^2 to the total variance of one example's gradient, at every point
