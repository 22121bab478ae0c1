defaults:
  - _self_
  - override /uplink@_global_.uplink: chunk_qtopk

_target_: strategies.sparse_loco
lr: 0.001           # lr of AdamW, not that of the other strategies
period: ${H}
outer_lr: 1.0
error_decay: 0.95
uplink: ${uplink}   # uplink.compressor.ratio is the share that is sent
downlink: ${downlink}
weight_decay: 0.1
decayed: all        # or matrices: no weight decay of biases and gains
betas: [0.9, 0.95]
buffers: keep       # keep, reset or average AdamW's moments at a synchronisation
weights: uniform    # or examples
momentum: 0.0       # refused, like nesterov: see betas and error_decay
nesterov: false
mean_over: clients  # senders: a coordinate's mean over those that sent it, as the authors' code
