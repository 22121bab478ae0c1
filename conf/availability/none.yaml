# Every client is always available. The keys of the other options are listed so that a sweep over
# availability can set them.
_target_: fedlocal.builders.components.nothing
wait_seconds: 1.0
day_seconds: null
zones: null
spread: null
arrive: null
leave: null
path: null
repeat_seconds: null
