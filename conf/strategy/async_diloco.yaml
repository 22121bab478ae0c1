_target_: strategies.async_diloco
lr: 0.001           # learning rate of AdamW; independent of the top-level lr
period: ${H}
buffer_size: null   # arrivals between two updates of the outer momentum; null means K, and 1 is
                    # ordinary Nesterov momentum
activation: 0.0     # fraction of the momentum applied on the other arrivals; at most 1 /
                    # buffer_size
by_speed: true      # true: slow clients take fewer than H local steps
grace: 0.0          # clients that arrive within this many simulated seconds restart together
outer_lr: 0.7
outer_momentum: 0.9
weight_decay: 0.1
decayed: all        # or matrices: no weight decay on biases and normalization gains
betas: [0.9, 0.95]
momentum: 0.0       # must stay 0, and nesterov false; set betas or outer_momentum instead
nesterov: false
