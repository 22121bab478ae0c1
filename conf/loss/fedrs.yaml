# FedRS (restricted softmax) scales down the logits of classes that the client lacks.
_target_: fedlocal.FedRS
alpha: 0.5            # factor of these logits; 1 gives plain cross-entropy
ignore_index: null    # target value that the loss ignores
class_dim: null       # class dimension of the output: -1 or 1; null infers it from the shapes
