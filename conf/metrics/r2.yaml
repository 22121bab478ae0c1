r2:
  _target_: fedlocal.R2
  constant: false   # true includes columns with constant targets, with a score of 1 or 0
