_target_: fedlocal.Loop
