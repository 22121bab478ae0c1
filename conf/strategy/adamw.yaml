# @package _global_
rounds: ${steps}      # each client computes one gradient per round
strategy:
  _target_: strategies.adamw
  lr: 0.001           # learning rate of AdamW; independent of the top-level lr
  weight_decay: 0.1
  betas: [0.9, 0.95]
  eps: 1.0e-8
  decayed: all        # or matrices: no weight decay on biases and normalization gains
  momentum: 0.0       # must stay 0, and nesterov false; set betas instead
  nesterov: false
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
