# MOON's contrastive term pulls the features toward those of the global model, and away from those
# of the client's previous model.
_target_: fedlocal.MOON
mu: 5.0               # weight of the contrastive term
temperature: 0.5
layer: null           # layer whose output is the features; null takes the input of the last layer
ignore_index: null    # target value that the loss ignores
class_dim: null       # class dimension of the output: -1 or 1; null infers it from the shapes
