"""The server of an asynchronous run: stored updates, and requests in their real order."""
