# Custom model: model=own model._target_=mine.Net, with mine.py in the working directory or on the
# Python path. The target is called with (input_shape, num_outputs), unless it takes no arguments.
# Pass keyword arguments as +model.width=64.
_target_: ???
_partial_: true
