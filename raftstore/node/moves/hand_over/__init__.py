"""The hand-over."""
