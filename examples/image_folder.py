# Train a CNN on images that stay on disk, with a new random crop at every read.
# The folder holds train/CLASS/IMAGE and test/CLASS/IMAGE.
# Needs no extras.
#
#   python examples/toy_data.py images
#   fedlocal dataset=examples.image_folder.load \
#       +dataset.path=data/toy/images +dataset.size=8 model=cnn K=4 partition.alpha=1 \
#       batch_size=16 rounds=8 evaluate.every=4 evaluate.train_examples=200

from torchvision import transforms as T
from torchvision.datasets import ImageFolder


def load(path, size=224):
    scale = [T.ToTensor(), T.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))]
    train = T.Compose([T.RandomResizedCrop(size, scale=(0.8, 1)), *scale])
    test = T.Compose([T.Resize(size), T.CenterCrop(size), *scale])
    return ImageFolder(f"{path}/train", train), ImageFolder(f"{path}/test", test)
