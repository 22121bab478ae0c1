"""The code behind the ClientApp: a node's worker process, and its replies to the server."""
