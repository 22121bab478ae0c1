"""Secure aggregation by pairwise masks (docs/contributing/design/secure-aggregation.md)."""
