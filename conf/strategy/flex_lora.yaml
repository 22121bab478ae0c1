_target_: strategies.flex_lora
lr: ${lr}
period: ${H}
optimiser: sgd      # sgd or adamw; adamw needs a smaller lr, such as 0.001
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
