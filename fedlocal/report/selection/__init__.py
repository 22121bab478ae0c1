"""The selection of a report's runs, and their grouping by settings."""
