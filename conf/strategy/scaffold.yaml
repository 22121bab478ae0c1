_target_: strategies.scaffold
lr: ${lr}
period: ${H}
server_lr: 1.0      # learning rate of the server
option: II          # II derives the control variates from the updates; I computes them in a pass
                    # over all of a client's data and also uploads them
momentum: 0.0
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
form: paper         # niid_bench corrects the model after the optimizer's step, and averages the
                    # control variates uniformly for any weights
drift_rate: null    # factor on option II's changes; 1 is the paper's rule, null suits the uplink
