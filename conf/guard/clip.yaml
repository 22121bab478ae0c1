_target_: fedlocal.Guard
mode: clip      # clip updates to `norm`, and discard updates that are not finite
norm: 10.0      # maximum norm of an update
factor: null    # also discard updates whose norm exceeds this multiple of the cohort's median
loss: 100.0     # warn if the loss exceeds this multiple of the first round's loss
