_target_: fedlocal.Guard
# Discard bad (non-finite) updates as if their clients had not responded; the column left_out counts
# them.
mode: skip
factor: null    # an update is also bad if its norm exceeds this multiple of the cohort's median
loss: 100.0     # warn if the loss exceeds this multiple of the first round's loss
