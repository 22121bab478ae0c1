# The default loss: cross-entropy for classification, and half the squared error for regression.
_target_: fedlocal.objective.losses.loss_for
_partial_: true
