_target_: strategies.fine_tuned
lr: ${lr}
period: ${H}
tuning_steps: 10    # fine-tuning steps that each client takes before it is evaluated
own_lr: null        # learning rate of the fine-tuning; null uses lr. The momentum is the same as in
                    # the local steps
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
