_target_: strategies.mofedsam
lr: ${lr}
period: ${H}
rho: 0.05           # radius of the sharpness-aware perturbation; 0 gives fedcm
alpha: 0.1          # weight of the gradient; the server's direction has 1 - alpha; 1 gives fedsam
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
