"""Byzantine-robust aggregation rules: medians, Krum and its variants, and clipping."""
