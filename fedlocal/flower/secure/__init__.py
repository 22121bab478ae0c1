"""Secure aggregation by pairwise masks (docs/decisions/0014-secure-aggregation.md)."""
