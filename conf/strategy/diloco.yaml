_target_: strategies.diloco
lr: 0.001           # learning rate of AdamW; independent of the top-level lr
period: ${H}
outer_lr: 0.7       # learning rate of the server's SGD
outer_momentum: 0.9   # Nesterov momentum of the server's SGD
weight_decay: 0.1
decayed: all        # or matrices: no weight decay on biases and normalization gains
betas: [0.9, 0.95]
buffers: keep       # keep, reset or average AdamW's moments after each round
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # must stay 0, and nesterov false; set betas or outer_momentum instead
nesterov: false
uplink: ${uplink}
downlink: ${downlink}
