"""Use a method in a user's Flower app, around its training loop and as its strategy."""
