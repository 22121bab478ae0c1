_target_: fedlocal.rounds.extensions.deadline.Deadline
seconds: null   # no time limit: a round waits for all sampled clients
late: partial
