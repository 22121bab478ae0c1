# Custom client selection: sampling=own sampling._target_=mine.Turns, with mine.py in the working
# directory. The class inherits from fedlocal.slots.Sampling. Pass keyword arguments as
# +sampling.size=3.
_target_: ???
