_target_: partitions.natural
_partial_: true
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
