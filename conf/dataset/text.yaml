defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: char_gru

_target_: fedlocal.data.text
path: ???             # a text file, UTF-8, plain or .gz
sequence_length: 80   # characters of one input
stride: 10            # characters between windows; with 1 every character is a target
test_fraction: 0.2    # share at the end of each speaker's text
speakers: true        # a line NAME: starts a speech; false: no speakers, for partition=iid, ...
vocabulary: null      # all characters in order; null: those of the text
reading: 3            # lower: as earlier versions read files, which runs that they began keep
preparation: null     # public text, whose characters are the vocabulary; or a run's vocabulary.json
