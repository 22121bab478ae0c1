# A round ends when a quorum of clients has finished. The other clients send their progress so far.
_target_: fedlocal.slots.period.Quorum
period: ${H}
share: 0.5      # quorum, as a fraction of the sampled clients
clients: null   # quorum, as a number of clients; overrides share
grace: 0.0      # simulated seconds for which the other clients continue after the quorum is reached
