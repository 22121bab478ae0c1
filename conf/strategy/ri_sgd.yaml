# RI-SGD: local SGD, with the run's partition wrapped in partition=redundant.
_target_: strategies._redundancy.ri_sgd
lr: ${lr}
period: ${H}
mu: 0.25            # fraction of the dataset that each client holds as copies, in [0, 1)
momentum: 0.0
nesterov: false
weight_decay: 0.0
buffers: keep       # keep, reset or average the momentum buffers at a synchronization
weights: null       # examples, uniform or batch_size; null is examples wherever possible
