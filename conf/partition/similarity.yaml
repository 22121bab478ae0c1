_target_: partitions.similarity
_partial_: true
similarity: 0.1   # fraction of the data that is distributed IID
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
