# @package _global_
rounds: ${ceil_div:${mul:${steps},${strategy.fragments}},${H}}   # one fragment each
strategy:
  _target_: strategies.decoupled_diloco
  lr: 0.001           # lr of AdamW, not that of the other strategies
  period: ${H}        # local steps between two synchronisations of the same fragment
  fragments: 2
  delay: 1            # local steps while a fragment travels; at most H / fragments
  quorum: 1           # clients whose last step ends a round
  grace: 0.0          # simulated seconds for which the others then go on
  stripes: 1          # pieces of the model in each fragment
  outer_lr: 0.7
  outer_momentum: 0.9
  weight_decay: 0.1
  decayed: all        # or matrices: no weight decay of biases and gains
  betas: [0.9, 0.95]
  momentum: 0.0       # refused, like nesterov: see betas and outer_momentum
  nesterov: false
  uplink: ${uplink}
  downlink: ${downlink}
  merge: mean         # length_direction: the paper's, mean length times mean direction
