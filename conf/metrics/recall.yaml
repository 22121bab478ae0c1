# Scores the positive one of two classes; macro_recall averages over any number of classes.
recall:
  _target_: fedlocal.Recall
