"""The names that Flower, PFLlib and PyTorch give to settings, and fedlocal's keys for them.

The hints for unknown keys come from this table, and so does the one in docs/start/coming-from.md.
"""

from typing import NamedTuple


class Synonym(NamedTuple):
    """A setting's names in other libraries, and how to set it in fedlocal.

    Attributes:
        meaning: The field's term for it.
        example: Overrides that set it in fedlocal.
        names: Its usual names elsewhere, separated by spaces.
    """

    meaning: str
    example: str
    names: str


# fmt: off
TERMS = (
    Synonym("number of clients", "K=100",
            "num_clients n_clients clients num_users num_workers num_partitions num_supernodes"),
    Synonym("communication rounds", "rounds=200",
            "num_rounds n_rounds global_rounds num_server_rounds comm_round"),
    Synonym("local steps per round", "H=20", "local_steps num_local_steps local_iterations"),
    Synonym("local epochs per round", "period=epochs period.epochs=5",
            "local_epochs num_local_epochs local_ep num_epochs epochs"),
    Synonym("fraction of the clients in each round", "participation=0.1",
            "fraction_fit fraction_train join_ratio frac client_fraction sample_rate"),
    Synonym("clients per round, as a fraction of K", "K=100 participation=0.1",
            "clients_per_round num_sampled_clients min_fit_clients min_train_nodes"),
    Synonym("client selection", "sampling=power_of_choice",
            "client_selection client_sampling sampler selector client_manager"),
    Synonym("federated algorithm", "strategy=fedavg", "algorithm algo method"),
    Synonym("aggregation rule", "mixing=median", "aggregator aggregation aggregation_rule defense"),
    Synonym("learning rate of the clients", "lr=0.01",
            "learning_rate local_learning_rate client_learning_rate local_lr client_lr eta_l"),
    Synonym("learning rate scheduler", "rate=cosine",
            "scheduler lr_scheduler lr_schedule learning_rate_decay"),
    Synonym("learning rate decay per round", "rate=exponential rate.factor=0.99",
            "learning_rate_decay_gamma lr_decay gamma"),
    Synonym("learning rate warmup", "rate=cosine rate.warmup_steps=100",
            "warmup warmup_steps warmup_rounds"),
    Synonym("client optimizer", "inner=adam",
            "optimizer optimiser optim client_optimizer local_optimizer"),
    Synonym("momentum of the clients", "strategy.momentum=0.9", "momentum client_momentum"),
    Synonym("weight decay", "strategy.weight_decay=0.0005", "weight_decay wd"),
    Synonym("server optimizer", "strategy=fedadam", "server_optimizer"),
    Synonym("learning rate of the server", "strategy=fedadam strategy.server_lr=0.01",
            "server_learning_rate server_lr global_lr eta"),
    Synonym("momentum of the server", "strategy=fedavgm strategy.beta1=0.9",
            "server_momentum beta_1"),
    Synonym("weight of FedProx's proximal term", "strategy=fedprox strategy.mu=0.01",
            "proximal_mu mu"),
    Synonym("batch size", "batch_size=64", "local_batch_size train_batch_size local_bs bs"),
    Synonym("gradient accumulation", "accumulate=4",
            "gradient_accumulation_steps accumulate_grad_batches grad_accum"),
    Synonym("gradient clipping", "clip_norm=1.0", "max_norm grad_clip gradient_clip_val"),
    Synonym("mixed precision", "precision=bf16", "amp autocast mixed_precision bf16 fp16"),
    Synonym("loss function", "loss=cross_entropy", "criterion loss_fn loss_function"),
    Synonym("network architecture", "model=cnn", "net network arch backbone"),
    Synonym("initial weights", "model.initial_weights=model.safetensors",
            "initial_parameters initial_arrays init_weights"),
    Synonym("data augmentation", "augment=crop_flip", "augmentation transform transforms"),
    Synonym("folder of the data", "dataset=mnist dataset.root=data",
            "data_dir data_root data_path"),
    Synonym("partitioner", "partition=iid", "partitioner iid niid noniid non_iid"),
    Synonym("non-IID label skew", "partition=dirichlet partition.alpha=0.5",
            "alpha dirichlet_alpha dir_alpha concentration heterogeneity"),
    Synonym("classes per client", "partition=classes_per_client partition.classes=2",
            "class_per_client num_classes_per_partition"),
    Synonym("copies of other clients' data", "redundancy=0.25",
            "overlap data_overlap replication shared_fraction"),
    Synonym("validation split", "dataset.validation_fraction=0.1",
            "val_fraction val_ratio validation_split"),
    Synonym("rounds between evaluations", "evaluate.every=5", "eval_gap eval_every eval_interval"),
    Synonym("evaluation on the clients", "evaluate.clients=true evaluate.client_limit=20",
            "fraction_evaluate min_evaluate_clients min_evaluate_nodes"),
    Synonym("early stopping", "goal.patience=10 dataset.validation_fraction=0.1",
            "early_stopping auto_break patience"),
    Synonym("rounds between checkpoints", "checkpoint.every=10", "save_every checkpoint_interval"),
    Synonym("output folder", "hydra.run.dir=runs/1",
            "output_dir save_dir save_folder_name log_dir"),
    Synonym("random seed", "seed=1", "random_seed manual_seed random_state"),
    Synonym("repeated runs", "-m seed=0,1,2", "times num_runs seeds"),
    Synonym("GPU", "device=cuda:0", "device_id gpu cuda use_cuda"),
    Synonym("resources of Flower's nodes", "runtime=flower runtime.cpus=2 runtime.gpus=0.5",
            "client_resources num_cpus num_gpus"),
    Synonym("client dropout", "faults=dropout faults.probability=0.1",
            "client_drop_rate drop_rate"),
    Synonym("stragglers", "clock.spread=0.5", "train_slow_rate send_slow_rate stragglers"),
    Synonym("timeout of a round, in simulated seconds", "deadline=drop deadline.seconds=0.5",
            "round_timeout time_threthold timeout"),
    Synonym("Byzantine clients that a rule tolerates", "mixing=krum mixing.f=2",
            "num_malicious_clients num_malicious_nodes"),
    Synonym("compression", "uplink=topk", "compressor compression quantization"),
    Synonym("differential privacy: DP-SGD", "privacy=example privacy.epsilon=8",
            "dp dp_sgd target_epsilon epsilon"),
    Synonym("noise multiplier and clipping norm of DP-FedAvg",
            "privacy=client privacy.noise=1.1 privacy.clip=0.5", "noise_multiplier clipping_norm"),
    Synonym("gradient clipping, unless it is DP-SGD's privacy.clip", "clip_norm=1.0",
            "max_grad_norm"),
    Synonym("experiment tracking", "tracking=wandb", "wandb use_wandb logger tensorboard"),
)
# fmt: on
# The names that keep their meaning as keys of these groups.
NAMES_IN_GROUPS = {
    "dataset": ("heterogeneity", "val_fraction", "val_ratio"),
    "partition": ("concentration", "heterogeneity", "overlap", "replication"),
}


def find_setting_hint(name: str) -> str:
    """Return a hint with fedlocal's equivalent of another library's setting; "" if unknown.

    >>> find_setting_hint("num-server-rounds")
    'communication rounds: write for example rounds=200'
    """
    usual = name.lower().replace("-", "_")
    term = next((term for term in TERMS if usual in term.names.split()), None)
    return "" if term is None else f"{term.meaning}: write for example {term.example}"
