"""What a rule is."""

from typing import NamedTuple


class Rule(NamedTuple):
    """One guarantee, and one row of a run's table."""

    name: str  # identifies the rule in stored runs, so it never changes
    text: str  # one short sentence in plain words


class Finding(NamedTuple):
    """Assigns a checker's errors to a rule: those of one `kind`, or all that no other finding names."""

    rule: Rule
    checker: str
    kind: str | None = None
