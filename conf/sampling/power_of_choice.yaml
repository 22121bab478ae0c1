_target_: fedlocal.slots.sampling.PowerOfChoice
# Number of candidate clients, of which those with the highest loss are selected; null uses twice
# the cohort size.
candidates: null
# fresh: candidates report the loss of the current global model before the round; last: the loss of
# each client's last local steps is reused.
losses: fresh
