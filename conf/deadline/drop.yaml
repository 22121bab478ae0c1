_target_: fedlocal.Deadline
seconds: 0.25   # time limit in simulated seconds, from the broadcast to the last upload
late: drop      # late clients send no update
