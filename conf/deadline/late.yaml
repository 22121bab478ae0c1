_target_: fedlocal.Deadline
seconds: 0.25      # time limit in simulated seconds, from the broadcast to the last upload
# A late client skips the next round, and its update is aggregated in that round; a client that
# needs more than twice the time limit sends no update.
late: next_round
