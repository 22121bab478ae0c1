"""The server of an asynchronous run: request dispatch, and storage of updates as they arrive."""
