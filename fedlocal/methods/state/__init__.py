"""Store and restore the states and models of a `fedlocal.Method`, without pickle."""
