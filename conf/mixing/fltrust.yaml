_target_: fedlocal.slots.mixing.FLTrust
# Size of the server's clean root dataset, which is taken from the validation set
# (dataset.validation_fraction).
root_examples: 100
public: false       # whether the root dataset is public; if not, privacy=example also protects it
f: null  # Byzantine clients to tolerate per round; null: the most that the rule tolerates
before: []          # pre-aggregation steps: nearest_neighbor_mixing, bucketing or bucketing:3
