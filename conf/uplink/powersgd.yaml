_target_: fedlocal.slots.compress.link
error_feedback: true
per_layer: false   # PowerSGD itself compresses each layer separately
compressor:
  _target_: fedlocal.slots.compress.PowerSGD
  rank: 2
