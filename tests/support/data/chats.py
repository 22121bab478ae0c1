"""Files of conversations, and a tokenizer with a token for each byte."""

import json
from itertools import cycle
from pathlib import Path

TURNS = "{% for m in messages %}{{ '<s>' + m.role + '\n' + m.content + '<end>\n' }}{% endfor %}"


def save_tokenizer(folder, template):
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    core = Tokenizer(models.BPE({byte: at for at, byte in enumerate(alphabet)}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    core.add_special_tokens(["<s>", "<end>", "</s>"])
    made = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>", chat_template=template)
    made.save_pretrained(folder)
    return made


def chat(*texts, **more):
    said = zip(cycle(("user", "assistant")), texts)
    return {"messages": [{"role": role, "content": text} for role, text in said], **more}


def write(path, records):
    Path(path).write_text("".join(f"{json.dumps(one)}\n" for one in records))
    return path
