_target_: fedlocal.Huber
delta: 1.0   # error at which the loss changes from quadratic to linear
