# The honest clients share all the data, and the last (Byzantine) clients hold copies of a few
# examples. Any partition can be the base partition of the honest clients:
#   partition=honest_only partition.dishonest=2 partition@partition.base=label_blocks
defaults:
  - /partition@base: iid
  - _self_

_target_: partitions.honest_only
_partial_: true
# Number of Byzantine clients, which have the last ids; list these ids in attack.clients.
dishonest: 1
copies: 32        # number of examples that each Byzantine client holds
min_size: 10
seed: null        # seed of the partition; null uses the run's seed
