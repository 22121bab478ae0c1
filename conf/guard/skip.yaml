_target_: fedlocal.rounds.extensions.guard.Guard
mode: skip      # leave out bad updates, as if their clients had not answered: column left_out
factor: null    # bad is also an update longer than this multiple of the cohort's median
loss: 100.0     # warn of a loss above this multiple of that of the first round
