"""What the server and the nodes tell each other, and how it is encoded."""
