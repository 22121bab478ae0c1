"""Config names of release 623e7e8; a user's names take precedence over any added since.

This list stays as it is. `fedlocal/config/users_names.py` reads it.
"""

# Options by their group.
OPTIONS = {
    "augment": "crop_flip none resized_crop",
    "clock": "constant exponential pareto shifted_exponential trace",
    "dataset": (
        "cifar10 cifar100 digits emnist fashion_mnist heart_disease imagefolder imagenet kmnist "
        "libsvm mnist npz on_nodes own quadratic svhn synthetic text text_csv tiny_imagenet "
        "tiny_shakespeare"
    ),
    "deadline": "drop late none partial",
    "downlink": (
        "identity layer_sign natural plain_sign powersgd qsgd qtopk randomk sign signtopk "
        "terngrad topk"
    ),
    "experiment": (
        "adacomm async_speedup cooperative double_compression easgd_alpha error_feedback "
        "family_table family_table_mnist fl_simulator_cifar10 gossip linear_speedup overlap "
        "periodic_gossip pfl_cifar10 redundancy stich_speedup stragglers tradeoffs_at_scale "
        "vrl_noniid vrl_sgd_dbpedia vrl_sgd_features vrl_sgd_mnist vrl_text"
    ),
    "faults": "dead dropout none schedule",
    "guard": "clip off skip stop",
    "loss": "auto bce cross_entropy huber mae mse nll own squared_error",
    "metrics": "auroc balanced_accuracy macro_f1 mae mse own r2 top_k",
    "model": (
        "char_gru char_transformer cnn lenet5 linear logistic mlp own resnet18_gn resnet20_gn "
        "text_cnn"
    ),
    "partition": (
        "classes_per_client dirichlet dirichlet_prior flwr iid label_blocks natural own "
        "quantity redundant shards similarity"
    ),
    "period": "adacomm constant epochs gaps step switch warmup",
    "rate": "constant cosine exponential inverse_time step stich warmup warmup_cosine",
    "runtime": "distributed flower loop vmapped",
    "strategy": (
        "ad_psgd adacomm anytime_minibatch async_local_sgd bmuf choco_sgd cocod_sgd "
        "cooperative_sgd cser d_pasgd d_psgd diloco double_compression double_squeeze "
        "dynamic_averaging easgd ef_sign_sgd fedavg feddyn fednova fedopt fedprox local_sgd "
        "mime minibatch_sgd one_shot overlap_local_sgd post_local_sgd power_sgd "
        "qsparse_local_sgd scaffold sgp sign_sgd slowmo sparq_sgd squarm_sgd vrl_sgd"
    ),
    "tracking": "mlflow none several tensorboard wandb",
    "uplink": (
        "identity layer_sign natural plain_sign powersgd qsgd qtopk randomk sign signtopk "
        "terngrad topk"
    ),
}
# Keys of the top level.
KEYS = (
    "K H steps rounds lr batch_size participation seed dtype precision clip_norm device "
    "spill diagnostics model dataset evaluate goal checkpoint callbacks"
)
