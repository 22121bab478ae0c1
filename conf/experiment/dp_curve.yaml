# @package _global_
# Measures accuracy against the privacy budget epsilon, with the same data split over few clients
# and over many clients.
#   fedlocal -m experiment=dp_curve
# https://arxiv.org/abs/1710.06963
defaults:
  - override /partition: iid
  - override /model: logistic
  - override /privacy: client

participation: 0.3
H: 10
batch_size: 10
batch_order: round
rounds: 40
privacy: {clip: 0.5, delta: 1.0e-3, seed: '${seed}'}
evaluate: {every: 10}
checkpoint: {every: 1000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      K: 35,140
      privacy.epsilon: 0.5,1,2,4,8,16,64
      seed: 0,1,2
