# The corrections of the method alone. The settings are those of the others, for sweeps.
_target_: fedlocal.config.components.nothing
mu: null
rho: null
