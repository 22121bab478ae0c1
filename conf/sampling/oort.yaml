_target_: fedlocal.slots.sampling.Oort
exploration: 0.9        # fraction of unexplored clients in the first cohort
decay: 0.95             # the exploration fraction is multiplied by this factor in every round
least_exploration: 0.2  # minimum exploration fraction
# Sample among the clients whose utility is at least this fraction of the lowest utility that would
# make the cohort.
cut_off: 0.7
# Straggler penalty: the utility of a slow client is multiplied by (preferred duration / its
# duration) to this power.
penalty: 2.0
percentile: 10.0  # the initial preferred duration is this percentile of the clients' durations
