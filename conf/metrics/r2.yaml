r2:
  _target_: fedlocal.objective.metrics.R2
  constant: false   # true includes columns with constant targets, with a score of 1 or 0
