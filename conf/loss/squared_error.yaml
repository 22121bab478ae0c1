# Half the squared error, summed over the columns. In contrast, mse is the mean over all elements.
_target_: fedlocal.objective.losses.squared_error
_partial_: true
