"""Migrate the states of a `Method` and of `synchronize`."""

STEPS = ()
