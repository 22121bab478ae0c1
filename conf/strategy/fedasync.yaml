_target_: strategies.fedasync
lr: ${lr}
period: ${H}
alpha: 0.6          # weight of an arriving model that is not stale
staleness: polynomial   # function that down-weights stale models; or constant, or hinge
a: null             # exponent of polynomial or slope of hinge; null means 0.5 and 10, respectively
b: 4.0              # staleness above which hinge lowers the weight
mu: 0.0             # weight of the proximal term
epochs: null        # local epochs per update of a client; overrides period unless null
momentum: 0.0
nesterov: false
weight_decay: 0.0
