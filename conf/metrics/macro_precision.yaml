macro_precision:
  _target_: fedlocal.objective.metrics.MacroPrecision
