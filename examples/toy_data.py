"""Write small inputs for the examples to data/toy/, so that they need no download."""

# Needs the extra language for chats and reviews.

import argparse
import json
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image
from sklearn.datasets import load_digits

CAPITALS = {
    "north": {"Norway": "Oslo", "Finland": "Helsinki", "Canada": "Ottawa"},
    "south": {"Peru": "Lima", "Kenya": "Nairobi", "Chile": "Santiago"},
}


def place_digits(folder, suffix):
    """Yield a path train/CLASS/FILE or test/CLASS/FILE, and 8 x 8 pixels in [0, 1]."""
    digits = load_digits()
    for index, (pixels, label) in enumerate(zip(digits.images, digits.target, strict=True)):
        path = folder / ("train" if index % 7 else "test") / str(label) / f"{index}{suffix}"
        path.parent.mkdir(parents=True, exist_ok=True)
        yield path, pixels.astype(np.float32) / 16


def write_images(folder):
    for path, pixels in place_digits(folder, ".png"):
        Image.fromarray((255 * pixels).astype(np.uint8)).save(path)


def write_scans(folder):
    for path, pixels in place_digits(folder, ".npy"):
        np.save(path, pixels)


def write_reviews(folder):
    things = ("film", "plot", "music", "cast", "ending", "book", "first half", "last scene")
    verbs = ("is", "was", "was really", "seemed", "turned out to be")
    labels = {"bad": 0, "dull": 0, "awful": 0, "good": 1, "great": 1, "superb": 1}
    rows = [(f"the {a} {b} {c}", labels[c]) for a, b, c in product(things, verbs, labels)]
    pd.DataFrame(rows, columns=["text", "label"]).to_csv(folder / "reviews.csv", index=False)
    write_model(folder / "model", "bert", [text for text, _ in rows])


def write_chats(folder):
    openings = ("Name", "Tell me", "Give me", "State", "I need", "I forgot", "Recall", "Write")
    chats = [
        {"site": site, "instruction": f"{opening} the capital of {country}.", "output": capital}
        for site, capitals in CAPITALS.items()
        for (country, capital), opening in product(capitals.items(), openings)
    ]
    (folder / "chats.jsonl").write_text("".join(f"{json.dumps(chat)}\n" for chat in chats))
    texts = [f"### User: {chat['instruction']} ### Assistant: {chat['output']}" for chat in chats]
    write_model(folder / "model", "llama", texts, tie_word_embeddings=True)


def write_model(folder, architecture, texts, **settings):
    """Save a tiny transformer with random weights, and a tokenizer for the words of the texts."""
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers
    from transformers import AutoConfig, AutoModel, PreTrainedTokenizerFast, set_seed

    special = {"pad_token": "[PAD]", "unk_token": "[UNK]", "eos_token": "[EOS]"}
    words = Tokenizer(models.WordLevel(unk_token="[UNK]"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    words.train_from_iterator(texts, trainers.WordLevelTrainer(special_tokens=[*special.values()]))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, model_max_length=64, **special)
    tokenizer.save_pretrained(folder)
    config = AutoConfig.for_model(
        architecture,
        vocab_size=len(tokenizer),
        pad_token_id=tokenizer.pad_token_id,
        eos_token_id=tokenizer.eos_token_id,
        max_position_embeddings=64,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.2,
        **settings,
    )
    set_seed(0)
    AutoModel.from_config(config).save_pretrained(folder)


WRITERS = {
    "images": write_images,
    "scans": write_scans,
    "reviews": write_reviews,
    "chats": write_chats,
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", choices=WRITERS)
    folder = Path("data/toy", parser.parse_args().name)
    folder.mkdir(parents=True, exist_ok=True)
    WRITERS[folder.name](folder)
    print(f"wrote {folder}")
