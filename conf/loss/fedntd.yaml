# FedNTD (not-true distillation) preserves the global model's predictions for the classes other than
# an example's true class.
_target_: fedlocal.FedNTD
beta: 1.0             # weight of the distillation term
temperature: 1.0
ignore_index: null    # target value that the loss ignores
class_dim: null       # class dimension of the output: -1 or 1; null infers it from the shapes
