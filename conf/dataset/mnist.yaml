_target_: fedlocal.data.mnist
root: ???
download: false
# Scaling of images: unit, symmetric, standard, imagenet or {mean: [...], std: [...]}.
normalize: null # null: standard
merge_test: false # true appends the test set to the training set, before partitioning
size: null        # height and width to which images are resized; null keeps 28
