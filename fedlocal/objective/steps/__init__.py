"""Parts of a local step's gradient: examples, loss, accumulation, DP-SGD and trimming."""
