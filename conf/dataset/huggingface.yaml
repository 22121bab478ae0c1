# @package _global_
# As many clients as `dataset.client` names; else 8, or as many as there are examples.
K: null

dataset:
  _target_: fedlocal.data.huggingface
  path: ???             # folder written by save_to_disk of the package datasets
  target: null          # column to predict; null: the types of the columns tell it
  client: null          # column that names the client of each row, chooses partition=natural
  drop: []              # columns that are no inputs
  size: null            # height and width of pictures; null: as they are
  length: 50            # words of a text
  min_count: 2          # rarer words map to one unknown word
  max_words: 20000
  test_fraction: 0.2    # unused where there are splits
  seed: 0               # seed of the train/test split
  preparation: null     # public text or list of words: defines the vocabulary of texts
  reading: 4            # 2, 3: as earlier versions read folders, which their runs keep
  train_split: null     # name of the split to train on; null: the names of the splits tell it
  test_split: null      # the same, to test on
  validation_split: null  # the same, to validate on
