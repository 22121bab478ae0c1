# Custom partition: partition=own partition._target_=mine.split, with mine.py in the working
# directory. The function is called as split(labels, num_clients, seed=...). It returns one array of
# indices per client, as a list or as partitions.Partition([indices, ...]).
_target_: ???
_partial_: true
seed: null        # seed of the partition; null uses the run's seed
