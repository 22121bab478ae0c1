"""Programs are run by `test_programs.py` alone."""

collect_ignore_glob = ["*/programs/*"]
