# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: dct_topk

rounds: ${steps}      # each client computes one gradient per round
strategy:
  _target_: strategies.demo
  lr: 0.001           # distance that each parameter moves per step; independent of the top-level lr
  error_decay: 0.999  # decay of the error-feedback residual, which acts as momentum
  uplink: ${uplink}   # configure it with uplink.compressor.chunk and uplink.compressor.compressor.k
  downlink: ${downlink}
  weight_decay: 0.0   # decoupled weight decay
  momentum: 0.0       # must stay 0, and nesterov false; set error_decay instead
  nesterov: false
  mean_over: clients  # or senders: average each coefficient over the clients that sent it, as in
                      # the authors' code
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
