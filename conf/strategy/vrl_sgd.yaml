_target_: strategies.vrl_sgd
lr: ${lr}
period: ${H}
warmup: false       # true selects VRL-SGD-W, whose first round has a single step
momentum: 0.0
nesterov: false
weight_decay: 0.0
buffers: reset      # reset or average the momentum buffers; keep is rejected with momentum
weights: null       # examples, uniform or batch_size; null is examples wherever possible
drift_rate: null    # factor on the drift's update; 1 is the paper's rule, null suits the uplink
