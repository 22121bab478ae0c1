_target_: strategies.afl
lr: ${lr}
period: ${H}        # local steps per round; the paper takes one step
gamma: 0.1          # learning rate of the aggregation weights; 0 keeps them equal
ascent: projected   # update rule of the weights; exponentiated allows participation < 1
epochs: null        # local epochs per round; overrides period unless null
momentum: 0.0
nesterov: false
weight_decay: 0.0
