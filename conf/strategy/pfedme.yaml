_target_: strategies.pfedme
lr: ${lr}           # learning rate of the global model; the paper uses 0.005
period: ${H}
pull: 15.0          # weight of the proximal term between personalized and global model
own_steps: 5        # steps on the personalized model per local step; each costs one more gradient
own_lr: null        # learning rate of the personalized model; null uses 1 / (pull + 1 / lr); the
                    # authors use 0.09
server_lr: 1.0      # learning rate of the server; 1 averages the models, more extrapolates
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # applies to the steps on the global model
nesterov: false
weight_decay: 0.0   # applies to the personalized models
