# Custom client availability: availability=own availability._target_=mine.Shifts, with mine.py in
# the working directory. The class inherits from fedlocal.Availability. Pass keyword arguments as
# +availability.size=3.
_target_: ???
