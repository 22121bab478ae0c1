# Top-k accuracy, in the column test_top_k. Select several metrics with 'metrics=[top_k,macro_f1]'.
top_k:
  _target_: fedlocal.TopKAccuracy
  k: 5    # the true class must be among this many highest scores
