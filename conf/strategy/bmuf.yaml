_target_: strategies.bmuf
lr: ${lr}
period: ${H}
block_lr: 1.0       # server learning rate
block_momentum: 0.9   # server momentum; the authors suggest 1 - 1 / K
nesterov: false     # true: Nesterov block momentum on the server
local_momentum: 0.0   # momentum of the clients' SGD
local_nesterov: false
weight_decay: 0.0
buffers: reset      # keep, reset or average the clients' momentum buffers after each round
weights: null       # examples, uniform or batch_size; null is examples wherever possible
