_target_: strategies.ditto
lr: ${lr}
period: ${H}
pull: 1.0           # weight of the proximal term that pulls a personalized model toward the global
                    # model; 0 is local training with momentum reset in every round
own_lr: null        # learning rate of the personalized models; null means lr
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
