_target_: strategies.local_adam
lr: 0.001           # lr of Adam, not that of the other strategies
period: ${H}
betas: [0.9, 0.999]
eps: 1.0e-4         # that of des_loc; torch has 1e-8
weight_decay: 0.0
decayed: all        # or matrices: no weight decay of biases and gains
weights: uniform    # or examples
momentum: 0.0       # refused, like nesterov: see betas
nesterov: false
bias_correction: true   # false: the paper's step, which also has eps inside the root
