_target_: strategies.fednova
lr: ${lr}
period: ${H}
epochs: null        # local epochs per round, so larger clients take more steps; overrides period
                    # unless null
momentum: 0.0
mu: 0.0             # weight of the proximal term
server_momentum: 0.0
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
nesterov: false
form: paper         # flower scales the weights of the updates to sum to 1, like Flower's baseline
