"""A configured run in its folder, for the command and for the Flower server."""
