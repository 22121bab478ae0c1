# Adds no gradient correction to those of the strategy. The keys of the other options are listed so
# that a sweep over correction can set them.
_target_: fedlocal.builders.components.nothing
mu: null
rho: null
