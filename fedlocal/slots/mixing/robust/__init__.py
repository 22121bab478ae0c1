"""Byzantine-robust aggregation rules, one paper per file."""
