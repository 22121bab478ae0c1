_target_: fedlocal.Clock
_convert_: all
law:
  _target_: fedlocal.ShiftedExponential
  shift: 0.5                # minimum time of a step, as a fraction of the mean
seconds_per_step: 0.01      # mean time of a local step
# Time that each example adds to a step; with null, a step on more than batch_size examples takes
# proportionally longer.
seconds_per_example: null
latency_seconds: 0.05       # latency in each direction; times also take units, as in 50ms
bandwidth_bytes: 1.25e+6    # bytes per second of a client's link, or with a unit, as in 10Mbit
# Each client's step time is multiplied by exp(spread * z), with a standard normal z drawn once per
# run.
spread: 0.0
