_target_: strategies.fedspeed
lr: ${lr}
period: ${H}
rho: 0.1            # radius of the sharpness-aware perturbation; 0 gives feddyn
alpha: 0.1          # weight of the proximal term, as in feddyn
share: 1.0          # weight of the perturbed gradient; the plain gradient has 1 - share
momentum: 0.0
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
