defaults:
  - _self_
  - override /model@_global_.model: text_cnn

_target_: fedlocal.data.text_csv
path: ???             # CSV or .xlsx of texts and their classes; or folder with train.csv and test.csv
target: null          # column of the class; null: label, class, ..., or else the first
length: 50            # words per example
min_count: 2          # rarer words map to one unknown word
max_words: 20000
word_vectors: null    # GloVe's text, or .npz with words and vectors: defines the vocabulary
first_class: 1        # lowest class number
test_fraction: 0.2    # unused for a folder
seed: 0               # seed of the train/test split
reading: 5            # lower: as earlier versions read files, which runs that they began keep
preparation: null     # public text, list of words or a run's vocabulary.json: defines the vocabulary
encoding: null        # such as cp1250; null: UTF-8, UTF-16, or cp1252 with western letters
