"""25 further pairs of final layer, loss and label form from public training code.

Each is written anew and reduced to one output tensor. Where the source shows only a loss or
reports only the best class, the label form and the probabilities are those that the loss implies.
"""

from functools import partial

import torch
from torch.nn import functional as F

from tests.support.scoring.pairs import (
    CLASS_WEIGHTS,
    Pair,
    compute_dice_loss,
    draw_classes,
    draw_numbers,
    identity,
    read_binary_logits,
    read_binary_probabilities,
    read_class_vectors,
    read_classes,
    read_nonzero_numbers,
    read_numbers,
    with_ignored,
)


def read_signed_labels(output, targets):
    return output.sigmoid(), (targets > 0).long().masked_fill(targets == 0, -1)


def measure_capsules(vectors):
    squares = vectors.square().sum(-1)
    return squares / (1 + squares)


def compute_calibrated_loss(output, targets):
    odds = (output - output.new_tensor([30, 15, 3]) ** -0.25).exp()
    return (odds.sum(1).log() - odds.gather(1, targets[:, None]).flatten().log()).mean()


def compute_symmetric_loss(output, targets):
    predicted = output.softmax(1).clamp_min(1e-7)
    wanted = F.one_hot(targets, 3).double().clamp_min(1e-4)
    return -(0.1 * wanted * predicted.log() + predicted * wanted.log()).sum(1).mean()


def compute_capsule_loss(output, targets):
    too_short = targets * F.relu(0.9 - output).square()
    too_long = (1 - targets) * F.relu(output - 0.1).square()
    return (too_short + too_long / 2).sum(1).mean()


def compute_softmax_bce_loss(output, targets):
    weights = output.new_tensor(CLASS_WEIGHTS)[targets, None]
    return F.binary_cross_entropy(output.softmax(1), F.one_hot(targets, 3).double(), weights)


def compute_bernoulli_loss(probabilities, targets, weight=1.0):
    present = weight * targets * probabilities.log()
    absent = (1 - targets) * torch.log1p(-probabilities)
    return -(present + absent).mean()


def compute_bag_loss(output, targets):
    return compute_bernoulli_loss(output.flatten().clamp(1e-5, 1 - 1e-5), targets.double())


def compute_zero_weight_loss(output, targets):
    weights = (torch.arange(output.shape[1]) != 0).double()
    return F.cross_entropy(output, targets.flatten(), weights, reduction="sum")


def compute_selected_tag_loss(output, targets):
    kept = targets != 4
    return F.cross_entropy(output[kept], targets[kept], label_smoothing=0.1)


def compute_span_loss(output, targets):
    length = output.shape[1]
    positions = targets.clamp(0, length)
    start = F.cross_entropy(output[..., 0], positions[:, 0], ignore_index=length)
    end = F.cross_entropy(output[..., 1], positions[:, 1], ignore_index=length)
    return (start + end) / 2


def compute_boundary_loss(output, targets):
    weights = 1 + 5 * (targets - F.avg_pool2d(targets, 3, 1, 1)).abs()
    overlap = (weights * output.sigmoid() * targets).sum((2, 3))
    union = (weights * (output.sigmoid() + targets)).sum((2, 3)) - overlap
    jaccard = ((overlap + 1) / (union + 1)).mean()
    return F.binary_cross_entropy_with_logits(output, targets) + 1 - jaccard


def compute_balanced_dice_loss(output, targets):
    weight = 1 / targets.double().mean().clamp_min(1e-7) - 1
    balanced = compute_bernoulli_loss(output.clamp(1e-7, 1 - 1e-7), targets, weight)
    return compute_dice_loss(output, targets, (1, 2, 3, 4)) + balanced / 10


def compute_foreground_dice_loss(output, targets):
    masks = torch.zeros_like(output).scatter(1, targets.long(), 1)
    dice = compute_dice_loss(output.softmax(1)[:, 1:], masks[:, 1:], (0, 2, 3, 4))
    return dice + F.cross_entropy(output, targets[:, 0].long())


def compute_signed_label_loss(output, targets):
    known = targets != 0
    return F.binary_cross_entropy_with_logits(output[known], (targets[known].double() + 1) / 2)


def compute_quantile_loss(output, targets):
    errors = targets[..., None] - output
    return (output.new_tensor([0.1, 0.5, 0.9]) * errors + F.relu(-errors)).sum(-1).mean()


def compute_contrastive_loss(output, targets):
    views = output.flatten(0, 1)
    labels = targets.repeat_interleave(output.shape[1])
    itself = torch.eye(len(views), dtype=torch.bool)
    scores = (views @ views.T / 0.07).masked_fill(itself, -1e9).log_softmax(1)
    partners = (labels[:, None] == labels) & ~itself
    return -((scores * partners).sum(1) / partners.sum(1)).mean()


PAIRS = {
    # KarhouTam/FL-bench: src/client/fedlc.py (the offsets serve only the training)
    "calibrated_logits": Pair(
        (3,), identity, compute_calibrated_loss, draw_classes(3), "multiclass", read_classes
    ),
    # HanxunH/SCELoss-Reproduce: loss.py
    "symmetric_cross_entropy": Pair(
        (3,), identity, compute_symmetric_loss, draw_classes(3), "multiclass", read_classes
    ),
    # owkin/FLamby: flamby/datasets/fed_synthetic/loss.py, model.py
    "sigmoid_into_cross_entropy": Pair(
        (3,),
        torch.sigmoid,
        lambda output, targets: F.cross_entropy(output, targets.squeeze(1).long()),
        draw_classes(3, 1).double(),
        "multiclass",
        read_classes,
    ),
    # XifengGuo/CapsNet-Pytorch: capsulenet.py (the source uses only the longest capsule)
    "capsule_margins": Pair(
        (3, 4),
        measure_capsules,
        compute_capsule_loss,
        F.one_hot(draw_classes(3), 3).double(),
        "multiclass",
        lambda output, targets: (F.normalize(output, p=1), targets.argmax(1)),
    ),
    # AshwinRJ/Federated-Learning-PyTorch: src/models.py, src/update.py
    "log_softmax_into_nll": Pair(
        (3,),
        partial(F.log_softmax, dim=1),
        torch.nn.NLLLoss(),
        draw_classes(3),
        "multiclass",
        read_classes,
    ),
    # vandit15/Class-balanced-loss-pytorch: class_balanced_loss.py
    "balanced_bce_of_softmax": Pair(
        (3,), identity, compute_softmax_bce_loss, draw_classes(3), "multiclass", read_classes
    ),
    # sejunssi/benchmarking_gnns: utils/loss.py
    "labels_smoothed_in_the_data": Pair(
        (4,),
        identity,
        lambda output, targets: -(targets * output.log_softmax(1)).mean(),
        0.9 * F.one_hot(draw_classes(4), 4).double() + 0.025,
        "multiclass",
        read_class_vectors,
    ),
    # AMLab-Amsterdam/AttentionDeepMIL: model.py
    "clamped_sigmoid_with_boolean_labels": Pair(
        (1,),
        torch.sigmoid,
        compute_bag_loss,
        draw_classes(2).bool(),
        "binary",
        read_binary_probabilities,
    ),
    # abhigoyal1997/CS-763-Computer-Vision: A4/src/Criterion.py
    "manual_bce_of_a_logit_column": Pair(
        (1,),
        identity,
        lambda output, targets: compute_bernoulli_loss(output.squeeze().sigmoid(), targets),
        draw_classes(2),
        "binary",
        read_binary_logits,
    ),
    # mistryvivek/AutoF1-RNN-Race-Simulator: Training/F1Optim.py
    "soft_f1": Pair(
        (1,),
        torch.sigmoid,
        partial(compute_dice_loss, axes=0),
        draw_classes(2, 1).double(),
        "binary",
        read_binary_probabilities,
    ),
    # jadore801120/attention-is-all-you-need-pytorch: train.py
    "padding_with_zero_weight": Pair(
        (6, 7),
        lambda logits: logits.flatten(0, 1),
        compute_zero_weight_loss,
        with_ignored(draw_classes(6, 6) + 1, 0),
        "multiclass",
        partial(read_classes, ignored=0),
    ),
    # fubiye/finlp: finlp/loss/util.py
    "padding_tag_removed_by_a_mask": Pair(
        (6, 5),
        identity,
        compute_selected_tag_loss,
        with_ignored(draw_classes(4, 6), 4),
        "multiclass",
        partial(read_classes, axis=-1, ignored=4),
    ),
    # pytorch/examples: word_language_model/main.py
    "words_flattened_in_the_loss": Pair(
        (6, 7),
        identity,
        lambda output, targets: F.cross_entropy(output.reshape(-1, 7), targets.flatten()),
        draw_classes(7, 6),
        "multiclass",
        partial(read_classes, axis=-1),
    ),
    # huggingface/transformers: src/transformers/loss/loss_utils.py
    "answer_spans": Pair(
        (6, 2),
        identity,
        compute_span_loss,
        draw_classes(6, 2).sort(1).values,
        "multiclass",
        read_classes,
    ),
    # DengPingFan/PraNet: MyTrain.py
    "boundary_weighted_jaccard": Pair(
        (1, 4, 5),
        identity,
        compute_boundary_loss,
        draw_classes(2, 1, 4, 5).double(),
        "binary",
        read_binary_logits,
    ),
    # owkin/FLamby: flamby/datasets/fed_lidc_idri/loss.py, model.py
    "sigmoid_dice_and_balanced_bce": Pair(
        (1, 3, 4, 5),
        torch.sigmoid,
        compute_balanced_dice_loss,
        (draw_classes(6, 1, 3, 4, 5) == 0).long(),
        "binary",
        read_binary_probabilities,
    ),
    # owkin/FLamby: flamby/datasets/fed_kits19/loss.py (settings of nnU-Net's loss), metric.py
    "foreground_dice_with_a_label_channel": Pair(
        (3, 2, 4, 5),
        identity,
        compute_foreground_dice_loss,
        draw_classes(3, 1, 2, 4, 5).double(),
        "multiclass",
        read_classes,
    ),
    # MedMNIST/experiments: MedMNIST2D/train_and_eval_pytorch.py
    "integer_findings": Pair(
        (4,),
        identity,
        lambda output, targets: F.binary_cross_entropy_with_logits(output, targets.double()),
        (draw_classes(4, 4) == 0).long(),
        "multilabel",
        lambda output, targets: (output.sigmoid(), targets),
    ),
    # snap-stanford/pretrain-gnns: chem/finetune.py (commented out in commit 01362efe)
    "signed_assays_with_zero_for_missing": Pair(
        (4,),
        identity,
        compute_signed_label_loss,
        with_ignored(2 * draw_classes(2, 4) - 1, 0),
        "multilabel",
        read_signed_labels,
    ),
    # huangyingw/fastai_fastbook: exercise/binary_cross_entropy.py
    "bce_selected_by_label": Pair(
        (4,),
        identity,
        lambda output, targets: -F.logsigmoid(output.where(targets == 1, -output)).mean(),
        draw_classes(2, 4).double(),
        "multilabel",
        lambda output, targets: (output.sigmoid(), targets.long()),
    ),
    # ZINZINBIN/KSTAR-data-driven-tokamak-simulator: src/simulators/predictive_model/loss.py
    "relative_error": Pair(
        (3,),
        identity,
        lambda output, targets: ((output - targets).abs() / (targets.abs() + 1e-3)).mean(),
        draw_numbers(3),
        "regression",
        lambda output, targets: (output, targets),
    ),
    # fangchangma/sparse-to-dense.pytorch: criteria.py
    "depth_with_holes": Pair(
        (1, 4, 5),
        identity,
        lambda output, targets: (output - targets)[targets > 0].square().mean(),
        with_ignored(draw_numbers(1, 4, 5).exp(), 0),
        "regression",
        read_nonzero_numbers,
    ),
    # seongyoon25/MPMC-SampleCodes: quantile_loss.py
    "quantile_forecast": Pair(
        (4, 3),
        identity,
        compute_quantile_loss,
        draw_numbers(4),
        "regression",
        lambda output, targets: (output[..., 1], targets),
    ),
    # huggingface/transformers: src/transformers/loss/loss_utils.py
    "squeezed_regression": Pair(
        (1,),
        identity,
        lambda output, targets: F.mse_loss(output.squeeze(), targets.squeeze()),
        draw_classes(26).double() / 5,
        "regression",
        read_numbers,
    ),
    # HobbitLong/SupContrast: losses.py
    "supervised_contrastive": Pair(
        (2, 5), partial(F.normalize, dim=-1), compute_contrastive_loss, draw_classes(3), None, None
    ),
}
