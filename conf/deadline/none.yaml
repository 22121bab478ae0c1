_target_: fedlocal.Deadline
seconds: null   # no time limit: a round waits for all sampled clients
late: partial
