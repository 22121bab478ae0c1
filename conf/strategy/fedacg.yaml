_target_: strategies.fedacg
lr: ${lr}
period: ${H}
server_momentum: 0.85   # 0 gives FedProx
mu: 0.002           # weight of the proximal term
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
