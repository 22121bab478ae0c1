_target_: strategies.slowmo
lr: ${lr}
period: ${H}
slow_lr: 1.0        # learning rate of the server's slow momentum step
slow_momentum: 0.5  # momentum of the server's step
momentum: 0.0
nesterov: false
weight_decay: 0.0
buffers: reset      # keep, reset or average the clients' momentum buffers at a synchronization
weights: null       # examples, uniform or batch_size; null is examples wherever possible
