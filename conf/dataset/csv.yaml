# @package _global_
# As many clients as `dataset.client` names; else 8, or as many as there are examples.
K: null

dataset:
  _target_: fedlocal.data.csv
  path: ???             # a table (.csv .tsv .txt .data .gz .xlsx .parquet), or a folder of one per client
  target: null          # column to predict, by name or number; null: target, label, class, y or the last
  client: null          # column that names the client of each row; chooses partition=natural
  drop: []              # columns that are no inputs
  keep: []              # columns that are inputs though they look like ids
  missing: []           # values that stand for a missing one: [-999], or in one column [chol:0]
  units: []             # conversions: ["weight: 1 lb = 0.4536 kg"]
  indicators: false     # true adds inputs that mark missing numbers
  positive: null        # of two classes the event; null: the later one in the alphabet
  group: null           # column whose rows stay together in every split, such as the patient
  split_by: null        # column of dates: the latest rows are tested on
  test_from: null       # date from which they are; null: test_fraction decides
  task: auto            # classes or numbers
  test: null            # file with test examples
  test_fraction: 0.2    # share of each class and client; unused with a test file
  seed: 0               # seed of the split
  header: null          # whether the first line names the columns; null: its cells decide
  encoding: null        # of text that is not UTF-8; null: cp1252 where its letters are western
  decimal: null         # decimal sign; null: the numbers decide
  preparation: null     # file with ranges, categories and classes that are public knowledge; null: fitted
  reading: 2            # 1: as earlier versions read files, which their runs keep
