# LEAF's Shakespeare model, which predicts the character that follows a window.
_target_: fedlocal.models.char_lstm
_partial_: true
embedding: 8
hidden: 256
layers: 2
