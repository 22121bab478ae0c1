# @package _global_
# enough rounds to take half of the steps in the first phase, at one step per round
rounds: ${ceil_div:${mul:${steps},${add:1,${H}}},${mul:2,${H}}}
strategy:
  _target_: strategies.post_local_sgd
  lr: ${lr}
  period: ${H}
  # rounds in the first phase, each with one local step
  switch_round: ${floor_div:${mul:${rounds},${H}},${add:1,${H}}}
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  buffers: keep       # keep, reset or average the momentum buffers at a synchronization
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
