"""Handles and callbacks, as a program sees them."""
