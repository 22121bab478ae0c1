"""Config keys added to a Hydra option after its release, which a custom `_target_` may not accept.

`fedlocal/config/replaced_options.py` reads both tables. A new key belongs in the second one.
"""

# Keys added up to release 0.4, and each `reading`. A user's target gets those that it accepts.
PASSED_IF_ACCEPTED = {
    "clock/constant": "seconds_per_example",
    "clock/exponential": "seconds_per_example",
    "clock/pareto": "seconds_per_example",
    "clock/shifted_exponential": "seconds_per_example",
    "clock/trace": "seconds_per_example",
    "dataset/csv": "missing units indicators positive group split_by test_from preparation reading",
    "dataset/heart_disease": "preparation",
    "dataset/huggingface": "preparation reading train_split test_split validation_split",
    "dataset/imagefolder": "background clients reading",
    "dataset/instructions": "reading",
    "dataset/leaf": "preparation reading",
    "dataset/libsvm": "task",
    "dataset/npz": "task reading",
    "dataset/on_nodes": (
        "columns preparation group missing units positive indicators tested learnt reading"
    ),
    "dataset/text": "reading preparation",
    "dataset/text_csv": "target reading preparation encoding",
    "dataset/tokens": "reading",
    "metrics/macro_f1": "macro_f1.absent",
    "metrics/r2": "r2.constant",
    "mixing/fltrust": "public",
    "mixing/none": "public",
    "model/mlp": "batch_norm",
    "rate/cosine": "after",
    "rate/warmup_cosine": "rate.after",
    "strategy/adacomm": "weights",
    "strategy/anytime_minibatch": "momentum nesterov weight_decay",
    "strategy/bmuf": "local_momentum local_nesterov weight_decay buffers weights",
    "strategy/cser": "nesterov weight_decay",
    "strategy/diloco": "buffers weights momentum nesterov decayed uplink downlink",
    "strategy/double_compression": "nesterov weight_decay weights",
    "strategy/double_squeeze": "momentum nesterov weight_decay buffers weights",
    "strategy/ef_sign_sgd": "nesterov weight_decay weights",
    "strategy/fedavg": "nesterov",
    "strategy/feddyn": "momentum nesterov",
    "strategy/fednova": "nesterov",
    "strategy/fedopt": "momentum nesterov weight_decay",
    "strategy/fedproto": "by_steps",
    "strategy/fedprox": "momentum nesterov weight_decay",
    "strategy/mime": "nesterov weight_decay",
    "strategy/post_local_sgd": "buffers weights",
    "strategy/power_sgd": "nesterov weights",
    "strategy/qsparse_local_sgd": "nesterov weight_decay weights",
    "strategy/scaffold": "momentum nesterov weight_decay",
    "strategy/sign_sgd": "nesterov weight_decay",
    "strategy/slowmo": "weights",
    "strategy/sparq_sgd": "momentum nesterov",
    "strategy/squarm_sgd": "nesterov",
    "strategy/vrl_sgd": "momentum nesterov weight_decay buffers weights",
}
# Keys added later. A user's target gets those that it requires, and keeps its own defaults.
PASSED_IF_REQUIRED = {
    "augment/crop_flip": "padding_mode fill rotation crop_probability",
    "dataset/cifar10": "normalize merge_test",
    "dataset/cifar100": "normalize merge_test",
    "dataset/emnist": "normalize merge_test",
    "dataset/fashion_mnist": "normalize merge_test",
    "dataset/huggingface": "repo subset revision download normalize keep channels_last",
    "dataset/imagefolder": "normalize test channels",
    "dataset/imagenet": "normalize",
    "dataset/instructions": "fields label",
    "dataset/kmnist": "normalize merge_test",
    "dataset/leaf": "normalize",
    "dataset/libsvm": "test",
    "dataset/mnist": "normalize merge_test size",
    "dataset/npz": "normalize merge_test",
    "dataset/on_nodes": "size structured channels",
    "dataset/quadratic": "noise",
    "dataset/svhn": "normalize merge_test",
    "dataset/tiny_imagenet": "normalize",
    "dataset/tokens": "token_dtype",
    "inner/adamw": "decayed",
    "model/causal_lm": "frozen_dtype gradient_checkpointing",
    "model/cnn": "padding",
    "model/dropout_cnn": "variant",
    "model/lenet5": "projection padding",
    "model/logistic": "init",
    "model/resnet18_gn": "init",
    "partition/dirichlet": "self_balancing",
    "partition/dirichlet_prior": "per_example",
    "period/epochs": "max_epochs",
    "runtime/flower": "min_nodes secure_aggregation arrivals reuse",
    "strategy/beer": "on_clients",
    "strategy/decoupled_diloco": "merge",
    "strategy/demo": "mean_over",
    "strategy/ef21": "first_message",
    "strategy/ef21_bc": "first_message",
    "strategy/fedadam": "bias_correction",
    "strategy/fedbuff": "concurrency",
    "strategy/fednova": "form",
    "strategy/fedopt": "bias_correction",
    "strategy/fedsmoo": "decay_in_sam",
    "strategy/fedyogi": "bias_correction",
    "strategy/local_adam": "bias_correction",
    "strategy/moniqua": "on_clients",
    "strategy/noloco": "on_clients",
    "strategy/scaffold": "weights form drift_rate",
    "strategy/sparse_loco": "mean_over",
    "strategy/vrl_sgd": "drift_rate",
}


def list_keys_added_to_option(option: str, added_keys_by_option: dict[str, str]) -> list[str]:
    """Return the dotted config keys that a Hydra option gained after its first release.

    Args:
        option: The config group and its option, as "group/name".
        added_keys_by_option: Maps such options to their added keys, which are separated by spaces.

    >>> list_keys_added_to_option("model/cnn", PASSED_IF_REQUIRED)
    ['model.padding']
    """
    return [
        f"{option.partition('/')[0]}.{key}" for key in added_keys_by_option.get(option, "").split()
    ]


_ALL_ADDED_KEYS = frozenset(
    key
    for table in (PASSED_IF_ACCEPTED, PASSED_IF_REQUIRED)
    for option in table
    for key in list_keys_added_to_option(option, table)
)


def is_key_added_after_release(key: str) -> bool:
    """Return whether a dotted config key was added to a Hydra option after its first release.

    An example is `model.padding`, which `model=cnn` did not have at first.
    """
    return key in _ALL_ADDED_KEYS
