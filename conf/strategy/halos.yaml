_target_: strategies.halos
lr: 0.001           # learning rate of AdamW; independent of the top-level lr
period: ${H}        # the authors use 8
regions: 2          # number of regions (blocks of consecutive clients), or the region of each
                    # client, such as [0,0,1]; see clock=regions
global_every: 32    # client updates that a regional server applies between a merge and its next
                    # message to the global server
merge: 0.25         # weight of the global model when it is merged into a regional model
region_lr: 0.2      # learning rate of the regional servers; multiplies each client update
region_momentum: 0.9
region_buffer: 16   # client updates between two updates of a regional momentum buffer
outer_lr: 0.15      # learning rate of the global server; multiplies each regional update
outer_momentum: 0.5
outer_buffer: 2     # regional updates between two updates of the global momentum buffer
by_speed: true      # true: slower clients take fewer than H local steps
weight_decay: 0.1
decayed: matrices   # matrices, or all: weight decay on biases and normalization gains too
betas: [0.9, 0.95]
momentum: 0.0       # must be 0, and nesterov must be false; use betas, region_momentum and
                    # outer_momentum
nesterov: false
