macro_f1:
  _target_: fedlocal.objective.metrics.MacroF1
  absent: null   # score of a label that is neither present nor predicted; null excludes the label
