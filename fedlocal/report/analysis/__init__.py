"""The numbers of a report: means over seeds, costs to a target, tuning and differences."""
