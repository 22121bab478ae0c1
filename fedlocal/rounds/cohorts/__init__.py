"""The clients of a round together: their work, their states, and their training in a process."""
