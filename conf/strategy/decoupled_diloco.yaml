# @package _global_
rounds: ${ceil_div:${mul:${steps},${strategy.fragments}},${H}}   # each round synchronizes one
                                                                 # fragment
strategy:
  _target_: strategies.decoupled_diloco
  lr: 0.001           # learning rate of AdamW; independent of the top-level lr
  period: ${H}        # local steps between two synchronizations of the same fragment
  fragments: 2
  delay: 1            # local steps while a fragment is in transit; at most H / fragments
  quorum: 1           # number of clients that must finish their steps before a round can end
  grace: 0.0          # simulated seconds for which the other clients continue after the quorum
  stripes: 1          # contiguous slices of the parameters in each fragment
  outer_lr: 0.7
  outer_momentum: 0.9
  weight_decay: 0.1
  decayed: all        # or matrices: no weight decay on biases and normalization gains
  betas: [0.9, 0.95]
  momentum: 0.0       # must stay 0, and nesterov false; set betas or outer_momentum instead
  nesterov: false
  uplink: ${uplink}
  downlink: ${downlink}
  merge: mean         # or length_direction, the paper's rule: mean norm times mean direction
