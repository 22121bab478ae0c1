# The period shrinks, so the run has more rounds than steps / H.
_target_: strategies.adacomm
lr: ${lr}
initial_period: ${H}   # local steps per round in the first block
gamma: 0.5          # multiplies the period if the loss alone would not shorten it
exponent: 1         # exponent of first lr / current lr: 1, 3, or 0 to ignore the learning rate
block: ${ceil_div:${rounds},10}   # time between two updates of the period, measured in unit
unit: rounds        # or seconds of simulated time
loss: local_loss    # or train_loss, which is known only in rounds with an evaluation
momentum: 0.0
nesterov: false
weight_decay: 0.0
buffers: keep       # keep, reset or average the clients' momentum buffers after each round
weights: null       # examples, uniform or batch_size; null is examples wherever possible
