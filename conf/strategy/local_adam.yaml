_target_: strategies.local_adam
lr: 0.001           # learning rate of Adam; independent of the top-level lr
period: ${H}
betas: [0.9, 0.999]
eps: 1.0e-4         # the same as in des_loc; PyTorch's default is 1e-8
weight_decay: 0.0
decayed: all        # all, or matrices: no weight decay on biases and normalization gains
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # must be 0, and nesterov must be false; use betas
nesterov: false
bias_correction: true   # false uses the paper's step, which also has eps inside the square root
