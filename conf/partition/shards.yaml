_target_: partitions.shards
_partial_: true
shards_per_client: 2
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
