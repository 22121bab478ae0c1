"""The limits that a site sets on the information that it releases, and its privacy budget."""
