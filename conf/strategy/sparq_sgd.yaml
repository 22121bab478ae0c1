defaults:
  - _self_
  - override /uplink@_global_.uplink: signtopk

_target_: strategies.sparq_sgd
lr: ${lr}
period: ${H}
graph: ring         # any undirected graph that is the same in every round; see d_pasgd
gossip_step: 0.5    # gossip step size in (0, 1], or theory; lower it for stronger compression
compressor:         # the compressor selected by uplink= (such as uplink=topk
                    # uplink.compressor.ratio=0.05), without error feedback: the compression error
                    # stays in the difference between a model and its public copy
  _target_: fedlocal.slots.compress.link
  error_feedback: false
  per_layer: ${uplink.per_layer}
  compressor: ${uplink.compressor}
threshold: 100.0    # a client sends if |change|^2 > threshold * t^threshold_exponent * lr^2
threshold_exponent: 0.0   # in [0, 1); t counts local steps
weight_decay: 0.0
momentum: 0.0       # with momentum the method is SQuARM-SGD; see squarm_sgd
nesterov: false
