"""Extract features with a frozen network for transfer learning, and save them as an .npz file."""

from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.inputs import materialize_if_streamed
from fedlocal.data.pixels import Pixels


def extract_features(
    backbone: nn.Module, data: Dataset, path: str | Path, batch_size: int = 256
) -> Path:
    """Run `backbone` once over `data`, and save the features in a file for `dataset=npz`.

    Clients then train a small model (`model=linear`, `mlp` or `logistic`) on the features, which
    costs a fraction of the network's time and bytes. With torchvision:

        network = torchvision.models.resnet18(weights="DEFAULT")
        network.fc = torch.nn.Identity()
        extract_features(network, fedlocal.data.imagefolder("images", size=224), "features.npz")

    `imagefolder` standardizes as torchvision's weights expect; other datasets are standardized with
    their own mean and standard deviation, which may differ.

    Args:
        backbone: Feature extractor. It runs unchanged, on its own device, in evaluation mode.
        data: Dataset whose inputs go through the backbone; uint8 images are normalized first.
            Targets, test set and client ids are kept.
        path: Output file, ending in .npz; its folder must exist.
        batch_size: Examples per forward pass.

    Returns:
        The path. Features are the flattened outputs, [n, d].

    Raises:
        ValueError: The path does not end in .npz, or the features are not numeric, are not one row
            per example, or contain NaN or inf.
    """
    path = Path(path).expanduser()
    if path.suffix != ".npz":
        raise ValueError(f"path must end in .npz, got {path}")
    x_train = _compute_features(backbone, data.x_train, batch_size, data.pixels)
    arrays = {"x_train": x_train, "y_train": data.y_train.cpu().numpy()}
    if data.x_test is not None and data.y_test is not None:
        arrays["x_test"] = _compute_features(backbone, data.x_test, batch_size, data.pixels)
        arrays["y_test"] = data.y_test.cpu().numpy()
    if data.x_val is not None and data.y_val is not None:
        arrays["x_val"] = _compute_features(backbone, data.x_val, batch_size, data.pixels)
        arrays["y_val"] = data.y_val.cpu().numpy()
    id_arrays = {"client_ids": data.client_ids, "test_client_ids": data.test_client_ids}
    arrays |= {name: ids for name, ids in id_arrays.items() if ids is not None}
    np.savez(path, **arrays)
    return path


@torch.no_grad()
def _compute_features(
    backbone: nn.Module, x: Tensor, batch_size: int, normalization: Pixels | None
) -> NDArray[np.floating]:
    """Run `backbone` over `x` in eval mode, and return its flattened outputs, [n, d].

    `normalization` holds the mean and std with which uint8 images are normalized first. If it is
    None, the inputs are passed unchanged.
    """
    reference = next(backbone.parameters(), x if x.is_floating_point() else torch.zeros(1))
    scale = None if normalization is None else normalization.scale(reference)
    was_training = backbone.training
    modes = [(layer, layer.training) for layer in backbone.modules()]
    backbone.eval()
    try:
        batches = (
            materialize_if_streamed(part).to(reference.device) for part in x.split(batch_size)
        )
        inputs = batches if scale is None else map(scale.normalize, batches)
        parts = [backbone(batch).cpu() for batch in inputs]
    finally:
        backbone.train(was_training)
        for layer, training in modes:
            layer.training = training
    features = torch.cat(parts)
    if len(features) != len(x) or not torch.isfinite(features).all():
        raise ValueError(
            f"the backbone must give one finite row per example; {len(x)} examples gave"
            f" {list(features.shape)}, finite: {bool(torch.isfinite(features).all())}"
        )
    return features.flatten(1).numpy()
