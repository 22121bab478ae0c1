# @package _global_
rounds: ${ceil_div:${steps},${strategy.period}}
strategy:
  _target_: strategies.sparta
  lr: 0.001           # learning rate of AdamW; independent of the top-level lr
  period: 1           # local steps per round; independent of H
  ratio: 0.005        # fraction of the parameters that is averaged in each round
  weight_decay: 0.1
  decayed: all        # all, or matrices: no weight decay on biases and normalization gains
  betas: [0.9, 0.95]
  momentum: 0.0       # must be 0, and nesterov must be false; use betas
  nesterov: false
  uplink: ${uplink}
  downlink: ${downlink}
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
