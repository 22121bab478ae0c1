defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: char_gru

_target_: fedlocal.data.tiny_shakespeare
path: ???             # input.txt, plain or .gz
sequence_length: 80   # characters per input
stride: 10            # characters between the starts of two windows; LEAF uses 1
test_fraction: 0.2    # fraction at the end of each speaker's text that is held out
