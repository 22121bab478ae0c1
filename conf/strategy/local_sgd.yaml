_target_: strategies.local_sgd
lr: ${lr}
period: ${H}
momentum: 0.0
nesterov: false
weight_decay: 0.0
buffers: keep       # keep, reset or average the momentum buffers at a synchronization
weights: null       # examples, uniform or batch_size; null is examples wherever possible
average_shift: null # a >= 0: evaluate the average of all local iterates with weights (a + t)^2;
                    # null evaluates the last iterate
