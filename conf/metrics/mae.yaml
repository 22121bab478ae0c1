# On a table, test_mae is standardized, and test_mae_file_units is in the file's units.
mae:
  _target_: fedlocal.MeanAbsoluteError
