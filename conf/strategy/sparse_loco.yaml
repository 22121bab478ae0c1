defaults:
  - _self_
  - override /uplink@_global_.uplink: chunk_qtopk

_target_: strategies.sparse_loco
lr: 0.001           # learning rate of AdamW; independent of the top-level lr
period: ${H}
outer_lr: 1.0
error_decay: 0.95   # decay of the error-feedback residual per round
uplink: ${uplink}   # uplink.compressor.ratio is the fraction of values that is sent
downlink: ${downlink}
weight_decay: 0.1
decayed: all        # all, or matrices: no weight decay on biases and normalization gains
betas: [0.9, 0.95]
buffers: keep       # keep, reset or average AdamW's moments at a synchronization
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # must be 0, and nesterov must be false; use betas and error_decay
nesterov: false
mean_over: clients  # clients averages a coordinate over all clients; senders averages it over the
                    # clients that sent it, as in the authors' code
