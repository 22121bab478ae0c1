_target_: strategies.k_gt
lr: ${lr}
period: ${H}
graph: ring         # communication graph, such as ring or complete; see d_pasgd
server_lr: 1.0      # scales a client's update before the gossip averaging
momentum: 0.0
nesterov: false
weight_decay: 0.0
