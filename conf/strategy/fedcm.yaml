_target_: strategies.fedcm
lr: ${lr}
period: ${H}
alpha: 0.1          # weight of the client's gradient; the server's direction has the weight 1 -
                    # alpha, so 1 gives FedAvg
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # additional momentum of the clients' SGD
nesterov: false
weight_decay: 0.0
