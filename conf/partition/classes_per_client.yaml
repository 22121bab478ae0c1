_target_: partitions.classes_per_client
_partial_: true
classes: 2
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
