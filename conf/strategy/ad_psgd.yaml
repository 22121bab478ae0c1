_target_: strategies.ad_psgd
lr: ${lr}
period: ${H}        # local steps between two exchanges of a client
graph: ring         # undirected communication graph; d_pasgd.yaml lists the choices
momentum: 0.0
nesterov: false
weight_decay: 0.0
seed: ${seed}       # seed of the random choice of neighbors
