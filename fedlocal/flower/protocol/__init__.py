"""The messages between the server and the nodes, and their encoding."""
