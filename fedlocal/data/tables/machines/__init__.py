"""Agree on the preprocessing of tables on several machines, without sharing any row."""
