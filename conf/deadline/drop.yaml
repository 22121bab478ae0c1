_target_: fedlocal.rounds.extensions.deadline.Deadline
seconds: 0.25   # simulated seconds from the broadcast to the last answer
late: drop      # late clients do not answer
