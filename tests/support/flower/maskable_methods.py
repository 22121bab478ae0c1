"""The methods that secure aggregation supports, and the settings that they need."""

# These run in CI; the other supported methods send messages of the same kinds.
FIRST = "fedavg fedprox fedopt scaffold vrl_sgd diloco adamw des_loc fedexp fedper mime".split()
OTHERS = """adacomm anytime_minibatch apfl bmuf ditto fedacg fedadagrad fedadam fedala fedams
    fedasam fedavgm fedbn fedcm feddyn fedlesam fedlin fednova fedrep fedsam fedsmoo fedspeed
    fedyogi fine_tuned lg_fedavg local_adam local_sgd minibatch_sgd mofedsam moon one_shot
    per_fedavg pfedme post_local_sgd ri_sgd scaffnew slowmo""".split()
NEEDS = {"fedbn": "model.batch_norm=true", "fedrep": "H=8"}
