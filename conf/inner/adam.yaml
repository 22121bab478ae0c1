# @package _global_
# Adam, as torch.optim.Adam: strategy.weight_decay is an L2 term.
lr: 0.001       # the command line, an experiment and per_strategy take precedence
inner:
  _target_: fedlocal.builders.client_optimizer.adam
  betas: null   # null: the strategy's if it uses AdamW, and otherwise [0.9, 0.999]
  eps: null     # null: the strategy's if it uses AdamW, and otherwise 1e-8
