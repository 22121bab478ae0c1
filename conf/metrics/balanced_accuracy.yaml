balanced_accuracy:
  _target_: fedlocal.BalancedAccuracy
