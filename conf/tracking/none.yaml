_target_: fedlocal.tracking.NoTracker
