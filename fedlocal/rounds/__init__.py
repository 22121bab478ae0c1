"""The rounds of a run: the clients' and the server's parts, and the loop around them.

`run_loop` repeats `synchronous` or `asynchronous` rounds. A round goes from `cohort` (who takes
part) to `client` (local steps), `server` (aggregation) and `metrics`. `simulation` holds the
constants of the run, and `run_state` the state that changes.
"""
