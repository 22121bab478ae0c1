_target_: partitions.dirichlet_prior
_partial_: true
alpha: 0.1      # concentration, > 0; multiplied by the class prior, as in Hsu et al.
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
per_example: false  # true weights each remaining example by its class prior, as FedMLB does
