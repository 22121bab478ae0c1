_target_: strategies.des_loc
lr: 0.001           # learning rate of Adam; independent of the top-level lr
period: ${H}
first_every: 3      # rounds between two averagings of the first moment
second_every: 6     # rounds between two averagings of the second moment; 1 for both is local_adam
betas: [0.9, 0.999]
eps: 1.0e-4         # 1e-8 diverges on non-IID data, because a client's second moment may be 0
weight_decay: 0.0
decayed: all        # or matrices: no weight decay on biases and normalization gains
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # must stay 0, and nesterov false; set betas instead
nesterov: false
