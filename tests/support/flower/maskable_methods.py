"""The methods that secure aggregation supports, and the settings that they need."""

# These are compared with plain runs in CI. The other supported methods send messages of the same
# kinds, or have masked runs in other tests, as fedavg, scaffold, vrl_sgd and adamw do.
FIRST = "fedopt des_loc fedexp fedper mime".split()
OTHERS = """adacomm adamw anytime_minibatch apfl bmuf diloco ditto fedacg fedadagrad fedadam fedala
    fedams fedasam fedavg fedavgm fedbn fedcm feddyn fedlesam fedlin fednova fedprox fedrep fedsam
    fedsmoo fedspeed fedyogi fine_tuned lg_fedavg local_adam local_sgd minibatch_sgd mofedsam moon
    one_shot per_fedavg pfedme post_local_sgd ri_sgd scaffnew scaffold slowmo vrl_sgd""".split()
NEEDS = {"fedbn": "model.batch_norm=true", "fedrep": "H=8"}
