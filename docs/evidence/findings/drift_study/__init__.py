"""The study of drift_by_depth.md: its protocol, data, prototypes, runs and tables."""
