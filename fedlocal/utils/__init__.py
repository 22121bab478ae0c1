"""Helpers for all packages: checks of arguments, imports, warnings, files and the machine."""
