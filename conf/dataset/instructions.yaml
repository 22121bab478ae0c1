# @package _global_
defaults:
  - _self_
  - override /partition@_global_.partition: iid
  - override /model@_global_.model: gpt

# As many clients as `dataset.client` names; else 8, or as many as there are examples.
K: null

dataset:
  _target_: fedlocal.data.instructions
  path: ???           # JSON lines with messages, or with instruction and output; also Dolly, ShareGPT, prompt/completion
  tokenizer: ${oc.select:model.name,null}   # a name on Hugging Face, or a folder
  context: 256        # tokens of an example; longer ones lose their end, shorter ones are padded
  client: null        # key that names the client of each example; chooses partition=natural
  test: null          # file to test on
  test_fraction: 0.1  # without such a file: share of each client's examples
  seed: 0             # seed of the split
  template: null      # plain, or a file of Jinja; null: the tokenizer's, or plain if it has none
  test_windows: 256   # at most so many examples are tested on, evenly spaced; null: all
  fields:             # the file's own name for each key; null: the usual names
    messages: null
    role: null
    content: null
    system: null
    instruction: null
    input: null
    output: null
  reading: 2          # 1: as fedlocal 0.4 read files, which runs that it began keep

# A conversation is many examples' work.
evaluate:
  every: ${ceil_div:${rounds},20}
  train_examples: 256
