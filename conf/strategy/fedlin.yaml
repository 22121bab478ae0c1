_target_: strategies.fedlin
lr: ${lr}
period: ${H}
weights: examples   # aggregation weights: examples, uniform or batch_size
momentum: 0.0
nesterov: false
weight_decay: 0.0
