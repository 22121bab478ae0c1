"""Strategies in a training loop that the user has written.

`synchronizer.py` is the entry point for a torchrun script. Flower's `local_round` shares
`optimizer.py` and `requirements.py`.
"""
