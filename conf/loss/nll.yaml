# Negative log-likelihood, for models that end with log_softmax. For logits, use cross_entropy.
_target_: fedlocal.NLL
ignore_index: null    # target value that the loss ignores
class_dim: null       # class dimension of the output: -1 or 1; null infers it from the shapes
