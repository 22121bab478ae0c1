_target_: strategies.dynamic_averaging
lr: ${lr}
period: ${H}        # local steps between two checks of the drift
threshold: 0.3      # the models are averaged if |x_i - last average|^2 exceeds this value for any
                    # client; 0 always averages, and inf never does
momentum: 0.0
nesterov: false
weight_decay: 0.0
