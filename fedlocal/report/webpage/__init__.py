"""The page report.html, with its charts and tables."""
