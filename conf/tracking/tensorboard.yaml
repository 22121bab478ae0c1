_target_: fedlocal.tracking.TensorBoardTracker
