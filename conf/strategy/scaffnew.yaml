# The number of rounds is fixed, so a run takes `steps` local steps only on average.
_target_: strategies.scaffnew
lr: ${lr}
period: ${H}        # expected local steps per round, 1 / p; need not be an integer
seed: ${seed}       # seed of the coin flips that decide when to communicate
momentum: 0.0       # must be 0, and nesterov must be false
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
