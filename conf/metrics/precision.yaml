# Scores the positive one of two classes; macro_precision averages over any number of classes.
precision:
  _target_: fedlocal.Precision
