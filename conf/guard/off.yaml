_target_: fedlocal.Guard
mode: 'off'     # accept every update, and continue even if the model is not finite
loss: 100.0     # warn if the loss exceeds this multiple of the first round's loss
