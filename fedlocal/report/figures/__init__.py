"""The figures of a report: one description of curves, what fills it, and its drawing."""
