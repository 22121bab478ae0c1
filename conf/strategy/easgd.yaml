_target_: strategies.easgd
lr: ${lr}
period: ${H}
alpha: ${div:2,${add:${K},2}}   # moving rate; 2 / (K + 2) reaches consensus fastest, and the value
                                # must be below 2 / (K + 1)
momentum: 0.0
nesterov: true
weight_decay: 0.0
timing: barrier     # or overlapped (communication overlaps with the local steps), or asynchronous
weights: null       # examples, uniform or batch_size; null is examples wherever possible
