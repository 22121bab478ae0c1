# Clients can always be invited. The settings are those of the others, for sweeps.
_target_: fedlocal.config.components.nothing
wait_seconds: 1.0
day_seconds: null
zones: null
spread: null
arrive: null
leave: null
path: null
repeat_seconds: null
