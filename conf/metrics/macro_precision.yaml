macro_precision:
  _target_: fedlocal.MacroPrecision
