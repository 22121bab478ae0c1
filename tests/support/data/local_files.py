"""The tensors that a site reads from its own files."""

from fedlocal.data.loaders.nodes.local_files import read_local_dataset


def load_local_tensors(*arguments, **options):
    data = read_local_dataset(*arguments, **options)
    return data.x_train, data.y_train
