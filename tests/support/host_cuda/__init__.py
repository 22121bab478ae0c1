"""A mock driver, which gives a CUDA build of torch the device `cuda` on Linux without a GPU.

Torch's own CUDA code runs: dispatch, autograd's device thread, autocast, the choice of cuDNN and of
fused attention, the generator, the allocator and the capture of graphs. Only the kernels are
replaced, by CPU kernels on the same memory. Their rounding and ordering are a model of CUDA's.
Events give the time of the host. There is no concurrency, no Triton, and no random draw in a graph.

The driver must be loaded before torch, so it never runs in pytest's process:

- `build.py` compiles the C files, and returns the environment of a process that has the driver.
- `worker.py` calls the tests' functions in one such process.
- `install.py` runs there when torch is imported, and replaces each kernel by one of `kernel.py`.
- `nccl/` adds several devices and NCCL.
"""
