_target_: fedlocal.Vmapped
# auto, vectorized (the whole cohort at once), chunked (groups of clients that fit in memory) or
# sequential.
executor: auto
clients_per_batch: null # number of clients that are computed together; overrides executor
program: auto  # direct, recorded (traced once) or compiled; auto chooses by the number of steps
lanes: null    # number of groups that train at once on a GPU, 1 to 16; null chooses by timing
