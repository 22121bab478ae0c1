# Two sites know different capitals, and train LoRA adapters. This script then asks the tuned model.
# For pretrained weights, set model.name=distilbert/distilgpt2, lr=0.001 and a new hydra.run.dir.
# Needs the extra language.
#
#   python examples/toy_data.py chats
#   fedlocal dataset=instructions dataset.path=data/toy/chats/chats.jsonl dataset.client=site \
#       dataset.context=32 model=causal_lm model.name=data/toy/chats/model \
#       model.lora.targets=all-linear strategy=fedavg inner=adamw lr=0.005 \
#       batch_size=8 H=3 rounds=40 hydra.run.dir=outputs/lora
#   python examples/lora.py outputs/lora/adapter

import sys

from peft import PeftConfig, PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

adapter = sys.argv[1]
base = PeftConfig.from_pretrained(adapter).base_model_name_or_path
tokenizer = AutoTokenizer.from_pretrained(base)
model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), adapter)

for question in ("Name the capital of Norway.", "Name the capital of Peru."):
    prompt = f"### User:\n{question}\n\n### Assistant:\n"  # the template `plain`
    inputs = tokenizer(prompt, return_tensors="pt", return_token_type_ids=False)
    answer = model.generate(**inputs, max_new_tokens=8)[0, inputs.input_ids.shape[1] :]
    print(question, tokenizer.decode(answer, skip_special_tokens=True))
