# Muon replaces the strategy's AdamW optimizer, and takes over its lr, weight decay and betas.
_target_: fedlocal.slots.inner.Muon
momentum: 0.95
nesterov: true
# match_rms_adamw makes the steps as large as AdamW's; original needs a larger lr.
adjust_lr: match_rms_adamw
exclude: []  # matrices that AdamW updates in addition to the embeddings, such as [head]
