"""The notes of a report, on what makes its runs hard to compare."""
