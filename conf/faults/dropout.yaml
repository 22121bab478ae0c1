_target_: fedlocal.DropOut
_convert_: all
probability: 0.1   # probability that a sampled client drops out of a round
# [[client, first round of the outage, round of return], ...], counted from 0; an outage without a
# round of return is permanent.
outages: []
