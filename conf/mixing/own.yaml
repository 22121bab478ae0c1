# Custom aggregation rule: mixing=own mixing._target_=mine.Rule, with mine.py in the working
# directory. The class inherits from fedlocal.slots.mixing.Screening. Pass keyword arguments as
# +mixing.size=3.
_target_: ???
