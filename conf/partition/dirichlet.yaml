_target_: partitions.dirichlet
_partial_: true
alpha: 0.1      # concentration, > 0; a smaller alpha gives stronger non-IID label skew
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
