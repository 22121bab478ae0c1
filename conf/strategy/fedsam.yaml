_target_: strategies.fedsam
lr: ${lr}
period: ${H}
rho: 0.05           # radius of the sharpness-aware perturbation; 0 gives FedAvg
epochs: null        # local epochs per round; overrides period unless null
weights: examples   # aggregation weights: examples, uniform or batch_size
momentum: 0.0
nesterov: false
weight_decay: 0.0
