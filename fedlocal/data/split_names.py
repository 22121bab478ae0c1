"""The names that people give to training, test and validation sets, in lower case."""

TRAIN_NAMES = ("train", "training")
TEST_NAMES = ("test", "testing")
VALIDATION_NAMES = ("val", "valid", "validation")
# Loaders that accept these names read the first as a validation set. The second is a test set for
# Hugging Face, and a validation set for tokens.
DEV_NAME = "dev"
EVAL_NAME = "eval"
SPLIT_BY_NAME: dict[str, str] = {
    **dict.fromkeys(TRAIN_NAMES, "train"),
    **dict.fromkeys((*VALIDATION_NAMES, DEV_NAME), "validation"),
    **dict.fromkeys(TEST_NAMES, "test"),
}
