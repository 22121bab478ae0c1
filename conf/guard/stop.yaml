_target_: fedlocal.rounds.extensions.guard.Guard
mode: stop      # end the run after a round with a bad update or a model that is not finite
factor: null    # bad is also an update longer than this multiple of the cohort's median
loss: 100.0     # warn of a loss above this multiple of that of the first round
