_target_: fedlocal.slots.compress.link
error_feedback: null   # true or false; null uses the strategy's default
per_layer: false
compressor:
  _target_: fedlocal.slots.compress.Cast
  format: fp16
