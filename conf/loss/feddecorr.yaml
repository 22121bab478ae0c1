# FedDecorr penalizes correlations between the features within a batch.
_target_: fedlocal.FedDecorr
beta: 0.1             # weight of the decorrelation term
layer: null           # layer whose output is the features; null takes the input of the last layer
ignore_index: null    # target value that the loss ignores
class_dim: null       # class dimension of the output: -1 or 1; null infers it from the shapes
