"""Flower's simulation engine on this machine, which `runtime=flower` starts."""
