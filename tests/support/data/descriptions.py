"""Compute the summary statistics that a site shares of its table."""

from fedlocal.data.tables.machines.description import describe_table_with_overview


def describe_table(path, *args, **kwargs):
    return describe_table_with_overview(path, *args, **kwargs)[0]
