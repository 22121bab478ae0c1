_target_: strategies.apfl
lr: ${lr}
period: ${H}
alpha: 0.25         # weight of the local model in the personalized model; 0 gives FedAvg's model,
                    # and 1 is local training with momentum reset in every round
learns: false       # true: each client learns its own alpha, starting from the value above
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
