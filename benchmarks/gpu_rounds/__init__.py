"""The cases, contenders and measurements of `benchmarks/gpu.py`."""
