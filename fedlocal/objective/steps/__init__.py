"""Parts of a local step's gradient: differentiation, accumulation, DP-SGD and trimming."""
