_target_: fedlocal.rounds.extensions.faults.DropOut
_convert_: all
probability: 0.0   # probability that a member of the cohort does not answer
outages: []        # [[client, first round, round of return], ...]; permanent without a return
