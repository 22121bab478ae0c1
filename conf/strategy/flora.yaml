_target_: strategies.flora
lr: ${lr}
period: ${H}
ranks: null         # LoRA ranks, assigned to the clients cyclically, such as [2,4,8]; null gives
                    # every client the rank of the model's adapters
optimiser: sgd      # sgd or adamw; adamw needs a smaller lr, such as 0.001
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
