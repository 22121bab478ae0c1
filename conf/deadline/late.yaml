_target_: fedlocal.rounds.extensions.deadline.Deadline
seconds: 0.25      # simulated seconds from the broadcast to the last answer
late: next_round   # late clients skip one round and count there; after twice the time, no answer
