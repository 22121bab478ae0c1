# @package _global_
# AdamW, as torch.optim.AdamW: strategy.weight_decay is decoupled from the gradient.
lr: 0.001       # the command line, an experiment and per_strategy take precedence
inner:
  _target_: fedlocal.builders.client_optimizer.adamw
  betas: null   # null: the strategy's if it uses AdamW, and otherwise [0.9, 0.999]
  eps: null     # null: the strategy's if it uses AdamW, and otherwise 1e-8
  # all, or matrices: no weight decay on biases and normalization gains; null: the strategy's if it
  # uses AdamW, and otherwise all.
  decayed: null
