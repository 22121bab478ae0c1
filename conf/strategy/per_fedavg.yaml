_target_: strategies.per_fedavg
lr: ${lr}
period: ${H}
own_lr: 0.03        # learning rate of the personalization step; null uses lr. Should be at most
                    # lr / 2
form: first_order   # first_order, or difference, which includes the Hessian term and costs two more
                    # gradients per step
tuning_steps: 1     # fine-tuning steps that each client takes before it is evaluated
delta: 0.001        # size of the finite difference, as a multiple of the gradient
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
