_target_: strategies.feddyn
lr: ${lr}
period: ${H}
alpha: 0.1          # weight of the regularizer; in the long run, a round moves the model by about
                    # gradient / alpha
weight_decay: 0.0
momentum: 0.0
nesterov: false
weights: null       # examples, uniform or batch_size; null is examples wherever possible
