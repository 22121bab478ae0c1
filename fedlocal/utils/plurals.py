"""Format a count with its singular or plural noun, for messages."""


def format_count(count: int, noun: str, format_spec: str = "") -> str:
    """Return a count followed by a noun, which gets a plural "s" unless the count is 1.

    `format_spec` is a Python format specification for the count.

    >>> format_count(1, "round"), format_count(0, "round"), format_count(60000, "example", ",")
    ('1 round', '0 rounds', '60,000 examples')
    """
    return f"{count:{format_spec}} {noun}{'' if count == 1 else 's'}"
