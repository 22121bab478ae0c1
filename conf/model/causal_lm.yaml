# A pretrained Hugging Face language model, for dataset=tokens and dataset=instructions. It requires
# the package extra `language`.
_target_: fedlocal.models.causal_lm
_partial_: true
name: ???         # Hugging Face name, such as distilbert/distilgpt2, or a folder
revision: null    # branch, tag or commit on Hugging Face; null takes the latest, and stores it
lora:             # LoRA adapters; model.lora=null fine-tunes all parameters
  r: 8            # rank of the adapters
  alpha: null     # the adapters are scaled by alpha / r; null means 2 r
  # Layers to adapt, such as [q_proj,v_proj] or all-linear; null takes peft's default for the
  # architecture.
  targets: null
  dropout: 0.0    # dropout probability of the adapters' inputs
# bfloat16 or float16 keeps the frozen base model in 16 bits; null keeps it in float32. Adapters and
# messages stay in float32.
frozen_dtype: null
gradient_checkpointing: false   # true recomputes each layer in the backward pass, to save memory
