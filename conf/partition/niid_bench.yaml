_target_: partitions.niid_bench
_partial_: true
alpha: 0.5      # concentration, > 0; a smaller alpha gives stronger non-IID label skew
min_size: 10    # fewest examples of a client; at most the mean size
seed: 2020      # seed of NIID-Bench's published split; null uses the run's seed
