_target_: fedlocal.data.libsvm
path: ???
test: null # file of test examples, such as a9a.t
test_fraction: 0.2 # unused with a test file
num_features: null # null: the largest index in the file
seed: 0 # seed of the train/test split
# classification or regression; null treats integer labels as classes and rejects fractional labels.
task: null
