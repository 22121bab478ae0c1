_target_: strategies.fedproto
lr: ${lr}
period: ${H}
ld: 1.0             # weight of the prototype loss; 0 is local training with momentum reset in every
                    # round
layer: null         # layer whose output is the features; null means the input of the last layer
weights: null       # weights of the clients in a class prototype: uniform, or examples (of the
                    # class); null is examples
epochs: null        # local epochs per round; overrides period unless null
momentum: 0.0
nesterov: false
weight_decay: 0.0
