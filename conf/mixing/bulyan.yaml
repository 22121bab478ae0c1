_target_: fedlocal.slots.mixing.Bulyan
f: null           # Byzantine clients to tolerate per round; null: the most that the rule tolerates
before: []        # pre-aggregation steps: nearest_neighbor_mixing, bucketing or bucketing:3
