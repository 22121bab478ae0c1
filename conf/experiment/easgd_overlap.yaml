# @package _global_
# Measures the time that EASGD saves by communicating during the local steps. An exchange takes a
# quarter of a step, one step or four steps.
#   fedlocal -m experiment=easgd_overlap
# https://jmlr.org/papers/v22/20-147.html
defaults:
  - override /partition: iid
  - override /strategy: easgd

K: 8
H: 1
steps: 120
batch_order: round
clock: {seconds_per_step: 0.08, bandwidth_bytes: .inf}
goal: {metric: train_loss, target: 0.1}
evaluate: {every: 2, batch_size: 2000}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      clock.latency_seconds: 0.01,0.04,0.16
      strategy.timing: barrier,overlapped
      lr: 0.5,1,2,4
      seed: 0,1,2
