macro_f1:
  _target_: fedlocal.MacroF1
  absent: null   # score of a label that is neither present nor predicted; null excludes the label
