_target_: fedlocal.rounds.extensions.deadline.Deadline
seconds: 0.25   # simulated seconds from the broadcast to the last answer
late: partial   # as many local steps as leave time for the upload; no answer if that is none
