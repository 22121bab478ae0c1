macro_recall:
  _target_: fedlocal.objective.metrics.MacroRecall
