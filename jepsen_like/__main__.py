"""Lets `python -m jepsen_like` start the command line."""

import gc

gc.disable()  # Imports leave little garbage, and the search for it would take a quarter of their time.
from jepsen_like.cli import main  # noqa: E402

gc.freeze()
gc.enable()
main()
