"""Infer how a model's outputs are scored: task type, logits or probabilities, ignored targets."""
