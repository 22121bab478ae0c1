"""Hugging Face datasets, from the Hub or from a local folder."""
