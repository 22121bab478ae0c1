_target_: strategies.noloco
lr: 0.001           # learning rate of AdamW; independent of the top-level lr
period: ${H}
outer_lr: 0.7
outer_momentum: 0.5
pull: 0.7           # fraction of the distance by which a model is pulled toward the pair's mean
seed: ${seed}       # seed of the random pairing
weight_decay: 0.1
decayed: all        # all, or matrices: no weight decay on biases and normalization gains
betas: [0.9, 0.95]
momentum: 0.0       # must be 0, and nesterov must be false; use betas and outer_momentum
nesterov: false
on_clients: false   # true: a deployment uploads only the messages that the ledger counts
