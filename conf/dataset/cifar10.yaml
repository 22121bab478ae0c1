_target_: fedlocal.data.cifar10
root: ???
download: false
# Scaling of images: unit, symmetric, standard, imagenet or {mean: [...], std: [...]}.
normalize: null # null: standard
merge_test: false # true appends the test set to the training set, before partitioning
