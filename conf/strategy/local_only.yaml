_target_: strategies.local_only
lr: ${lr}
period: ${H}        # local steps per round; a round sends no messages
epochs: null        # local epochs per round; overrides period unless null
momentum: 0.0       # the momentum buffers are kept between rounds
nesterov: false
weight_decay: 0.0
