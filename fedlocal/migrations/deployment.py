"""Migrate the files of a deployment's server and sites, and the states of Flower nodes."""

STEPS = ()
