_target_: fedlocal.rounds.extensions.guard.Guard
mode: clip      # scale longer updates down to norm, and leave out those that are not finite
norm: 10.0      # largest norm of an update
factor: null    # also leave out updates longer than this multiple of the cohort's median
loss: 100.0     # warn of a loss above this multiple of that of the first round
