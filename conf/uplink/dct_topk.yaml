_target_: fedlocal.slots.compress.link
error_feedback: true
per_layer: false   # the compressor itself cuts each layer into chunks
compressor:
  _target_: fedlocal.slots.compress.DCT
  chunk: 64
  compressor:
    _target_: fedlocal.slots.compress.ChunkedTopK
    k: 32          # coefficients to keep in each chunk, regardless of the chunk's size
    chunk: ${..chunk}
