# A custom method. For `Mine` in mine.py in the working directory, run with strategy=mine.Mine,
# or, under the name `own`, with strategy=own strategy._target_=mine.Mine
# `Mine` is a subclass of fedlocal.Method, or a function that returns a fedlocal.Strategy. It is
# called with lr and period; its own defaults apply unless lr or H is stated. Pass further keyword
# arguments as in +strategy.mu=0.1.
_target_: ???
lr: ${lr}
period: ${H}
