_target_: strategies.fedsam
lr: ${lr}
period: ${H}
rho: 0.05           # radius of the sharpness-aware perturbation; 0 gives FedAvg
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
