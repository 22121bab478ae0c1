_target_: fedlocal.CrossEntropy
# One weight per class, or balanced for the inverse class frequencies of the training labels.
class_weights: null
label_smoothing: 0.0
ignore_index: null    # target value that the loss ignores
class_dim: null       # class dimension of the output: -1 or 1; null infers it from the shapes
