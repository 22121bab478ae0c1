"""The rounds of a run: the clients' and the server's parts.

`single_round` runs a `synchronous` or `asynchronous` round. It goes from `cohorts` (who takes part)
to `client` (local steps), `server` (aggregation) and `metrics`. `simulation` holds the constants of
the run, and `run_state` the state that changes.
"""
