# FedLC (logit calibration) lowers the logits of classes of which the client has few examples.
_target_: fedlocal.FedLC
tau: 1.0
logit_adjustment: false   # true adds tau log(n_c / n) to the logits instead
ignore_index: null    # target value that the loss ignores
class_dim: null       # class dimension of the output: -1 or 1; null infers it from the shapes
