# The classes of a numeric target are its deciles, as in every scheme; see partition.bins.
_target_: partitions.dirichlet
_partial_: true
alpha: 0.1      # concentration, > 0; a smaller alpha gives stronger non-IID label skew
min_size: 10    # fewest examples of a client; at most the mean size
self_balancing: false   # true: a client that has reached the mean size gets no further classes
seed: null        # seed of the partition; null uses the run's seed
