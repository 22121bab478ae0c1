"""The tables of a report: one description, what fills it, and its writers."""
