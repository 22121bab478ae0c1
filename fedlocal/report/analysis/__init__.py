"""Statistics for reports: means over seeds, time to accuracy, tuning and significance tests."""
