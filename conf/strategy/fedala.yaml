_target_: strategies.fedala
lr: ${lr}
period: ${H}
weight_lr: 1.0      # learning rate of the blending weights; 0 gives FedAvg
weight_steps: null  # null learns the blending weights by mini-batch passes, as in the paper;
                    # a number takes that many full-batch steps per round
last_tensors: 0     # number of blended parameter tensors, counted from the output; 0 means all
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
