_target_: strategies.ifca
lr: ${lr}
period: ${H}
clusters: 2         # number of models on the server; 1 gives FedAvg
spread: null        # null: form the models by clustering the first round's updates. A number, such
                    # as 0.1: add random noise of that relative size to the initial model
seed: ${seed}       # seed of the random initialization
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
