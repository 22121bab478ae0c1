"""Use a fedlocal strategy in a user's Flower app, with the user's training loop."""
