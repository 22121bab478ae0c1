_target_: fedlocal.slots.compress.link
error_feedback: true
per_layer: false   # the compressor itself cuts each layer into chunks
compressor:
  _target_: fedlocal.slots.compress.ChunkedTopK
  ratio: 0.03125   # fraction of the values to keep: 128 in a chunk of 64 x 64
  chunk: 64
  quantiser:
    _target_: fedlocal.slots.compress.BinMeans
    bits: 2
    sigmas: 6.0
