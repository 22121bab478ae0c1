_target_: partitions.quantity
_partial_: true
law: dirichlet    # distribution of the client sizes: dirichlet or lognormal
alpha: 0.5        # parameter of the Dirichlet distribution
sigma: 1.0        # parameter of the log-normal distribution
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
