# On a table, test_mse is standardized, and test_mse_file_units is in the file's units.
mse:
  _target_: fedlocal.MeanSquaredError
