_target_: fedlocal.data.digits
test_fraction: 0.2
# Seed of the train/test split; it is independent of the run's seed, so that runs with different
# seeds share one test set.
seed: 0
flat: true # false gives images of shape [1, 8, 8]
