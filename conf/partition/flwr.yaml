# A partitioner from Flower Datasets (the optional package flwr-datasets), with its arguments:
#   partition=flwr partition.name=DirichletPartitioner +partition.alpha=0.5
# Natural-id partitioners use the client ids of the dataset.
_target_: fedlocal.data.flwr_partition
_partial_: true
name: IidPartitioner   # class in flwr_datasets.partitioner
seed: null             # seed of the partition; null uses the run's seed
