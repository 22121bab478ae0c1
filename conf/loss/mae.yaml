_target_: fedlocal.MAE
