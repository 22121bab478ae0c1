# Train a Transformers classifier on a CSV file with the columns text and label.
# For pretrained weights, set both names to distilbert/distilbert-base-uncased, and lr=0.01.
# Transformers lists the classifier's weights as missing, because that layer is new.
# Needs the extras language and flwr-datasets.
#
#   python examples/toy_data.py reviews
#   fedlocal dataset=examples.text_classifier.load \
#       +dataset.path=data/toy/reviews/reviews.csv +dataset.name=data/toy/reviews/model \
#       model=examples.text_classifier.build +model.name=data/toy/reviews/model \
#       model.forward=examples.text_classifier.classify \
#       strategy=fedavg K=4 partition.alpha=1 batch_size=16 lr=0.1 rounds=12

import pandas as pd
from datasets import Dataset
from torch.utils.data import DataLoader
from transformers import AutoModelForSequenceClassification, AutoTokenizer, DataCollatorWithPadding


def load(path, name):
    tokenizer = AutoTokenizer.from_pretrained(name)
    rows = Dataset.from_pandas(pd.read_csv(path, usecols=["text", "label"]))
    rows = rows.map(lambda row: tokenizer(row["text"], truncation=True), remove_columns="text")
    parts, pad = rows.train_test_split(0.2, seed=0), DataCollatorWithPadding(tokenizer)
    return tuple(DataLoader(parts[key], 16, collate_fn=pad) for key in ("train", "test"))


def build(input_shape, num_outputs, name):
    return AutoModelForSequenceClassification.from_pretrained(name, num_labels=num_outputs)


def classify(model, batch):
    return model(**batch).logits, batch["labels"]
