macro_recall:
  _target_: fedlocal.MacroRecall
