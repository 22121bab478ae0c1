"""Loaders of data that stay on the nodes of a deployment."""
