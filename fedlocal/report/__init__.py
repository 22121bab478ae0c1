"""Tables, figures and pages that report on runs."""
