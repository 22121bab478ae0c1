_target_: fedlocal.slots.compress.link
error_feedback: true
per_layer: true    # separate quantization bins for each layer
compressor:
  _target_: fedlocal.slots.compress.BinMeans
  bits: 2
  sigmas: 6.0      # range of the bins, in standard deviations
