# A custom strategy. For a function `method` in mine.py in the working directory, run with
# strategy=own strategy._target_=mine.method
# The function is called with lr and period, and must return a fedlocal.slots.Strategy.
# Pass further keyword arguments with a plus sign, such as +strategy.mu=0.1.
_target_: ???
lr: ${lr}
period: ${H}
