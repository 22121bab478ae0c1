"""A site's rules on what may run at its node, and the launcher that enforces them."""
