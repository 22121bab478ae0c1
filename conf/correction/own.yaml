# Custom gradient correction: correction=own correction._target_=mine.Correction, with mine.py in
# the working directory. The class inherits from fedlocal.slots.Correction. Pass keyword arguments
# as +correction.size=3.
_target_: ???
