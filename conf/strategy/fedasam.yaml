_target_: strategies.fedasam
lr: ${lr}
period: ${H}
rho: 0.5            # radius of the perturbation, relative to the weights; 0 gives FedAvg
eta: 0.01           # smallest scale of a weight's perturbation
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
