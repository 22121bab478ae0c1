"""Run a `fedlocal.Method`: a federated method whose hooks are ordinary PyTorch code.

`method.py` and `participants.py` are the public interface, and `round.py` calls the hooks.
"""
