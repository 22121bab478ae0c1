# @package _global_
defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: gpt

dataset:
  _target_: fedlocal.data.tokens
  path: ???           # .bin of uint16, .npy, or text; or a folder with a file for each client (K=null)
  context: 64         # tokens of a window, each with the next one as its target
  test: null          # file to test on; null: the files with test, or else val, in their names
  test_fraction: 0.1  # without such a file: share at the end of each file
  tokenizer: null     # characters, bytes, a name on Hugging Face, a tokenizer.json or a run's vocabulary.json; null: characters
  vocabulary: null    # number of different tokens; null: the tokenizer's, or the largest token plus 1
  max_tokens: null    # of each file, from its start; null: all
  test_windows: 256   # at most so many are tested on, evenly spaced; null: all
  num_clients: ${K}   # consecutive parts of a single file
  reading: 2          # 1: as fedlocal 0.4 read files, which runs that it began keep

# A window is many examples' work.
evaluate:
  every: ${ceil_div:${rounds},20}
  train_examples: 256
