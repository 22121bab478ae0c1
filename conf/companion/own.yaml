# Custom personalized model: companion=own companion._target_=mine.Own, with mine.py in the working
# directory. The class inherits from fedlocal.slots.Companion. Pass keyword arguments as
# +companion.size=3.
_target_: ???
