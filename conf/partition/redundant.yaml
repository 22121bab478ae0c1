# Redundant data, as in RI-SGD. The base partition is IID unless you choose another:
#   partition=redundant partition@partition.base=dirichlet
# The key redundancy=0.25 adds the same copies to whichever partition the run has.
defaults:
  - /partition@base: iid
  - _self_

_target_: partitions.redundant
_partial_: true
# Fraction of the dataset that a client holds as copies, in [0, 1); with mu >= m / K, no example is
# lost if any m clients fail.
mu: 0.25
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
