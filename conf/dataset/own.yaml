# Custom dataset: dataset=own dataset._target_=mine.make_data, with mine.py in the working
# directory. The function returns (x_train, y_train), (x_train, y_train, x_test, y_test), one or two
# torch Datasets or DataLoaders, or a fedlocal.data.Dataset. For partition=natural, it returns a
# list with each client's Dataset, or a Dataset with the attribute client_ids.
# Pass keyword arguments as +dataset.size=100. dataset.seed, or 0, seeds the global generators
# before each job imports the file.
_target_: ???
_convert_: all
