_target_: fedlocal.rounds.extensions.guard.Guard
mode: 'off'     # go on with whatever arrives, also with a model that is not finite
loss: 100.0     # warn of a loss above this multiple of that of the first round
