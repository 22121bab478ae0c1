"""The tables of a report: one description, and what fills it."""
