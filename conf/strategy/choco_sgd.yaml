defaults:
  - _self_
  - override /uplink@_global_.uplink: sign

_target_: strategies.choco_sgd
lr: ${lr}
period: ${H}        # local steps per round; the papers take one step
graph: ring         # or another undirected, constant graph; d_pasgd.yaml lists the choices
gossip_step: 0.5    # consensus step size in (0, 1], or theory for the first paper's bound; stronger
                    # compression needs a smaller value
compressor:         # the compressor selected with uplink= (for example uplink=topk
                    # uplink.compressor.ratio=0.05), without error feedback, because the public
                    # copies already retain the compression error
  _target_: fedlocal.slots.compress.link
  error_feedback: false
  per_layer: ${uplink.per_layer}
  compressor: ${uplink.compressor}
order: mix_first    # as in the second paper; or compress_first, as in the first paper
momentum: 0.0
nesterov: false
weight_decay: 0.0
