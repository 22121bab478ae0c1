defaults:
  - _self_
  - override /uplink@_global_.uplink: two_bit

_target_: strategies.muloco
lr: 0.001           # learning rate of Muon and AdamW; independent of the top-level lr
period: ${H}
outer_lr: 0.7
outer_momentum: 0.9
error_decay: 0.9    # decay of the error-feedback residual per round
uplink: ${uplink}
downlink: ${downlink}
momentum: 0.9       # momentum and nesterov configure Muon
nesterov: false
exclude: []         # matrices that AdamW updates in addition to embeddings, such as [head]
weight_decay: 0.1
decayed: all        # all, or matrices: no weight decay on biases and normalization gains
betas: [0.9, 0.95]
buffers: keep       # keep, reset or average the optimizer's moments at a synchronization
weights: null       # examples, uniform or batch_size; null is examples wherever possible
