# Scores the positive one of two classes; macro_f1 averages over any number of classes.
f1:
  _target_: fedlocal.F1
