"""Migrate the files that describe data: preparations, vocabularies and image formats."""

STEPS = ()
