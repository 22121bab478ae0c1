# A GPT that predicts the next token at every position, for dataset=tokens.
_target_: fedlocal.models.gpt
_partial_: true
# (layers, heads, width) is (4, 4, 128) for tiny, (6, 6, 384) for mini and (12, 12, 768) for gpt2,
# which has 124 M parameters.
preset: tiny
layers: null          # null, here and for heads and width, takes the value of the preset
heads: null
width: null
context: null         # context length; null takes the length of the dataset's windows
tied: true            # weight tying: the output layer shares the token embedding
# Activation checkpointing: recompute each block in the backward pass, which saves memory and costs
# time.
checkpointing: false
