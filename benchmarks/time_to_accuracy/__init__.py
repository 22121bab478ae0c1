"""The time to a test accuracy on two ranks, for fedlocal's methods and torch's own."""
