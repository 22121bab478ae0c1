"""25 pairs of final layer, loss and label form from public training code.

Each is written anew and reduced to one output tensor. Where the source shows only a loss, the label
form is the one that the loss implies. Where it reports only the best class, the probabilities are
the softmax of the outputs.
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


def read_label_logits(output, targets):
    return output.sigmoid(), targets.nan_to_num(-1).long()


def compute_smoothed_loss(output, targets):
    wanted = torch.full_like(output, 0.1 / 3).scatter(1, targets[:, None], 0.9 + 0.1 / 3)
    return -(wanted * output.log_softmax(1)).sum(1).mean()


def compute_weighted_focal_loss(output, targets):
    chosen = output.softmax(1).gather(1, targets.long().view(-1, 1)).flatten()
    weights = output.new_tensor(CLASS_WEIGHTS)[targets.long()]
    return -(weights * (1 - chosen).square() * chosen.log()).mean()


def compute_class_margin_loss(output, targets):
    margins = F.one_hot(targets, 3) * output.new_tensor([0.2, 0.3, 0.5])
    return F.cross_entropy(30 * (output - margins), targets)


def compute_one_against_rest_loss(output, targets):
    weights = output.new_tensor(CLASS_WEIGHTS)[targets, None]
    return F.binary_cross_entropy_with_logits(output, F.one_hot(targets, 3).double(), weights)


def compute_binary_focal_loss(output, targets):
    errors = F.binary_cross_entropy_with_logits(output, targets, reduction="none")
    return ((0.75 - 0.5 * targets) * (targets - output.sigmoid()).square() * errors).mean()


def compute_masked_tag_loss(output, targets):
    tags = targets.reshape(-1, 1)
    return -output.gather(1, tags % output.shape[1])[tags >= 0].mean()


def compute_shifted_loss(output, targets):
    return F.cross_entropy(output[:, :-1].flatten(0, 1), targets[:, 1:].flatten())


def compute_bce_dice_loss(output, targets):
    dice = compute_dice_loss(output.sigmoid(), targets, (1, 2, 3))
    return dice + F.binary_cross_entropy_with_logits(output, targets) / 2


def compute_hard_pixel_loss(output, targets):
    errors = F.cross_entropy(output, targets, ignore_index=255, reduction="none").flatten()
    hard = int((torch.exp(-errors) < 0.7).sum())
    least = int((targets != 255).sum()) // 16
    return errors.topk(max(hard, least, 1)).values.mean()


def compute_cross_entropy_dice_loss(output, targets):
    masks = torch.stack([targets == label for label in range(3)], 1)
    dice = compute_dice_loss(output.softmax(1), masks, (0, 2, 3))
    return (dice + F.cross_entropy(output, targets.long())) / 2


def compute_asymmetric_loss(output, targets):
    probabilities = output.sigmoid()
    shifted = F.relu(probabilities - 0.05)
    present = (1 - probabilities) * probabilities.clamp_min(1e-8).log()
    absent = shifted**4 * torch.log1p(-shifted)
    return -(targets * present + (1 - targets) * absent).sum()


def compute_known_label_loss(output, targets):
    known = ~targets.isnan()
    return F.binary_cross_entropy_with_logits(output[known], targets[known])


def compute_cox_loss(output, targets):
    order = targets[:, 1].argsort(descending=True)
    risks = output[order, 0]
    return (targets[order, 0] * (risks.logcumsumexp(0) - risks)).mean()


PAIRS = {
    # pprp/SimpleCVReproduction: cifarTrick/torch_post_train/labelsmooth.py
    "manual_label_smoothing": Pair(
        (3,), identity, compute_smoothed_loss, draw_classes(3), "multiclass", read_classes
    ),
    # owkin/FLamby: flamby/datasets/fed_isic2019/loss.py
    "weighted_focal": Pair(
        (3,), identity, compute_weighted_focal_loss, draw_classes(3), "multiclass", read_classes
    ),
    # AshwinRJ/Federated-Learning-PyTorch: src/models.py, src/update.py
    "softmax_into_nll": Pair(
        (3,),
        partial(F.softmax, dim=1),
        F.nll_loss,
        draw_classes(3),
        "multiclass",
        lambda output, targets: (output, targets),
    ),
    # MedMNIST/experiments: MedMNIST2D/train_and_eval_pytorch.py
    "class_column": Pair(
        (3,),
        identity,
        lambda output, targets: F.cross_entropy(output, targets.squeeze(1).long()),
        draw_classes(3, 1),
        "multiclass",
        read_classes,
    ),
    # aqx95/cassava_kaggle: loss.py
    "manual_one_hot_cross_entropy": Pair(
        (5,),
        identity,
        lambda output, targets: -(output.log_softmax(1) * targets).sum(1).mean(),
        F.one_hot(draw_classes(5), 5).double(),
        "multiclass",
        read_class_vectors,
    ),
    # kaidic/LDAM-DRW: losses.py
    "scaled_class_margins": Pair(
        (3,),
        partial(F.normalize, dim=1),
        compute_class_margin_loss,
        draw_classes(3),
        "multiclass",
        read_classes,
    ),
    # vandit15/Class-balanced-loss-pytorch: class_balanced_loss.py
    "one_against_rest": Pair(
        (3,),
        identity,
        compute_one_against_rest_loss,
        draw_classes(3),
        "multiclass",
        read_classes,
    ),
    # rixwew/pytorch-fm: examples/main.py
    "sigmoid_with_integer_clicks": Pair(
        (),
        torch.sigmoid,
        lambda output, targets: F.binary_cross_entropy(output, targets.double()),
        draw_classes(2),
        "binary",
        read_binary_probabilities,
    ),
    # pytorch/vision: torchvision/ops/focal_loss.py
    "binary_focal": Pair(
        (1,),
        identity,
        compute_binary_focal_loss,
        draw_classes(2, 1).double(),
        "binary",
        read_binary_logits,
    ),
    # kazuto1011/svm-pytorch: main.py (the source uses the margin; it has no probability)
    "hinge_with_signed_labels": Pair(
        (1,),
        identity,
        lambda output, targets: F.relu(1 - output.squeeze() * targets).mean(),
        2 * draw_classes(2).double() - 1,
        "binary",
        read_binary_logits,
    ),
    # cs230-stanford/cs230-code-examples: pytorch/nlp/model/net.py
    "flattened_tags_with_negative_padding": Pair(
        (6, 4),
        lambda logits: logits.flatten(0, 1).log_softmax(1),
        compute_masked_tag_loss,
        with_ignored(draw_classes(4, 6), -1),
        "multiclass",
        partial(read_classes, ignored=-1),
    ),
    # FedML-AI/FedML: python/fedml/ml/trainer/my_model_trainer_nwp.py
    "next_word_with_zero_padding": Pair(
        (7, 6),
        identity,
        torch.nn.CrossEntropyLoss(ignore_index=0),
        with_ignored(draw_classes(6, 6) + 1, 0),
        "multiclass",
        partial(read_classes, ignored=0),
    ),
    # huggingface/transformers: src/transformers/loss/loss_utils.py
    "tokens_shifted_in_the_loss": Pair(
        (6, 7),
        identity,
        compute_shifted_loss,
        with_ignored(draw_classes(7, 6), -100),
        "multiclass",
        lambda output, targets: read_classes(output[:, :-1], targets[:, 1:], axis=-1),
    ),
    # owkin/FLamby: flamby/datasets/fed_ixi/loss.py, model.py
    "softmax_dice_with_one_hot_volumes": Pair(
        (2, 3, 4, 5),
        partial(F.softmax, dim=1),
        partial(compute_dice_loss, axes=(2, 3, 4)),
        F.one_hot(draw_classes(2, 3, 4, 5), 2).movedim(-1, 1).double().contiguous(),
        "multiclass",
        lambda output, targets: read_classes(output.log(), targets.argmax(1)),
    ),
    # 4uiiurz1/pytorch-nested-unet: losses.py
    "bce_and_dice": Pair(
        (1, 4, 5),
        identity,
        compute_bce_dice_loss,
        draw_classes(2, 1, 4, 5).double(),
        "binary",
        read_binary_logits,
    ),
    # CoinCheung/BiSeNet: lib/ohem_ce_loss.py
    "hard_pixels_with_void": Pair(
        (3, 4, 5),
        identity,
        compute_hard_pixel_loss,
        with_ignored(draw_classes(3, 4, 5), 255),
        "multiclass",
        partial(read_classes, ignored=255),
    ),
    # Beckschen/TransUNet: trainer.py
    "cross_entropy_and_dice": Pair(
        (3, 4, 5),
        identity,
        compute_cross_entropy_dice_loss,
        draw_classes(3, 4, 5),
        "multiclass",
        read_classes,
    ),
    # Alibaba-MIIL/ASL: src/loss_functions/losses.py
    "asymmetric_multilabel": Pair(
        (4,), identity, compute_asymmetric_loss, draw_classes(2, 4), "multilabel", read_label_logits
    ),
    # snap-stanford/ogb: examples/graphproppred/mol/main_pyg.py
    "assays_with_nan": Pair(
        (4,),
        identity,
        compute_known_label_loss,
        with_ignored(draw_classes(2, 4).double(), torch.nan),
        "multilabel",
        read_label_logits,
    ),
    # FedML-AI/FedML: python/fedml/ml/trainer/my_model_trainer_tag_prediction.py
    "sigmoid_tags_with_summed_bce": Pair(
        (4,),
        torch.sigmoid,
        torch.nn.BCELoss(reduction="sum"),
        draw_classes(2, 4).double(),
        "multilabel",
        lambda output, targets: (output, targets.long()),
    ),
    # neko941/ProC: losses/RMSE.py
    "root_mean_square": Pair(
        (1,),
        identity,
        lambda output, targets: F.mse_loss(output, targets).sqrt(),
        draw_numbers(1),
        "regression",
        read_numbers,
    ),
    # nnzhan/Graph-WaveNet: util.py
    "traffic_with_zero_for_missing": Pair(
        (3, 4),
        lambda scaled: 50 + 10 * scaled,
        lambda output, targets: (output - targets)[targets != 0].abs().mean(),
        with_ignored(50 + 10 * draw_numbers(3, 4), 0),
        "regression",
        read_nonzero_numbers,
    ),
    # huangyingw/fastai_fastbook: exercise/collaborative_filtering_from_scratch.py
    "scaled_sigmoid_with_integer_ratings": Pair(
        (),
        lambda logits: 5.5 * logits.sigmoid(),
        lambda output, targets: F.mse_loss(output, targets.flatten().double()),
        draw_classes(5, 1) + 1,
        "regression",
        read_numbers,
    ),
    # Alen-S-J/200-days-of-Machine-Learning: Day-92/autoencoder.py
    "sigmoid_autoencoder": Pair(
        (6,),
        torch.sigmoid,
        F.mse_loss,
        draw_numbers(6).clamp(0, 1),
        "regression",
        lambda output, targets: (output, targets),
    ),
    # owkin/FLamby: flamby/datasets/fed_tcga_brca/loss.py
    "cox_survival": Pair(
        (1,),
        identity,
        compute_cox_loss,
        torch.stack([draw_classes(2).double(), draw_numbers().exp()], 1),
        None,
        None,
    ),
}
