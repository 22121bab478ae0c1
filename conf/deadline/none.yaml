_target_: fedlocal.rounds.extensions.deadline.Deadline
seconds: null   # a round waits for all members
late: partial
