"""A mock NCCL library, which gives the mock driver four devices.

Torch's own NCCL backend, DDP and FSDP2 run above it. Transfers are asynchronous, unequal
collectives abort the process, and the waits of the host are counted. There is no timing.

- `library.c` replaces libnccl, and the driver's devices and streams.
- `ranks.py` calls the tests' functions on several ranks, each with a device of its own.
"""
