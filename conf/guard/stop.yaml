_target_: fedlocal.Guard
mode: stop      # end the run after a round with a bad (non-finite) update or a non-finite model
factor: null    # an update is also bad if its norm exceeds this multiple of the cohort's median
loss: 100.0     # warn if the loss exceeds this multiple of the first round's loss
