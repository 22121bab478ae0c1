"""One client's part of a round, as pure functions that a runtime may batch and trace."""
