# @package _global_
# each round synchronizes one fragment
rounds: ${ceil_div:${mul:${steps},${strategy.fragments}},${H}}
strategy:
  _target_: strategies.streaming_diloco
  lr: 0.001           # learning rate of AdamW; independent of the top-level lr
  period: ${H}        # local steps between two synchronizations of the same fragment
  fragments: 2        # number of equally large fragments of the model
  delay: 1            # local steps while a fragment is in transit; at most H / fragments
  mix: 0.5            # weight of a client's own values when a fragment is merged
  stripes: 1          # slices of the model in each fragment; 1 gives contiguous fragments
  outer_lr: 0.7
  outer_momentum: 0.9
  weight_decay: 0.1
  decayed: all        # all, or matrices: no weight decay on biases and normalization gains
  betas: [0.9, 0.95]
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
  momentum: 0.0       # must be 0, and nesterov must be false; use betas and outer_momentum
  nesterov: false
  uplink: ${uplink}
  downlink: ${downlink}
