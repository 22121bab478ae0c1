_target_: strategies.fedsmoo
lr: ${lr}
period: ${H}
rho: 0.1            # radius of the sharpness-aware perturbation; 0 gives feddyn
alpha: 0.1          # weight of the proximal term, as in feddyn
momentum: 0.0
nesterov: false
weight_decay: 0.0
decay_in_sam: true  # false adds the weight decay after the SAM gradient, as the authors' code does
weights: null       # examples, uniform or batch_size; null is examples wherever possible
