# period.gaps=[1,2,4,8] lists the local steps of each round, and the last number repeats. With
# rounds=4, this example synchronizes after local steps 1, 3, 7 and 15.
_target_: fedlocal.slots.period.GapSet
gaps: ???
