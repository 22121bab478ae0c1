"""The limits that a site sets on what leaves it, and its privacy budget."""
