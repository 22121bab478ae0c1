_target_: fedlocal.models.text_cnn
_partial_: true
embedding: 50
filters: 100          # number of filters of each width
widths: [3, 4, 5]     # filter widths, in words
word_vectors: null    # initial embedding: the .npz file that dataset.word_vectors names
