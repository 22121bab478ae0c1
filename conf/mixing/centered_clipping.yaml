_target_: fedlocal.slots.mixing.CenteredClipping
f: null           # Byzantine clients to tolerate per round; null: the most that the rule tolerates
before: []        # pre-aggregation steps: nearest_neighbor_mixing, bucketing or bucketing:3
weights: uniform  # uniform, or examples to weight by the example counts that clients report
tau: 10.0         # clipping radius around the previous aggregate, in gradient units
iterations: 3
