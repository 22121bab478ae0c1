_target_: strategies.sgp
lr: ${lr}
period: ${H}
graph: one_peer_exponential   # a name (such as erdos_renyi:0.5:0:directed), a file or a matrix
momentum: 0.0
nesterov: false
weight_decay: 0.0
