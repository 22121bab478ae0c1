# Mean squared error over all elements. In contrast, squared_error is half the sum over the columns.
_target_: fedlocal.MSE
