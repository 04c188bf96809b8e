"""The entry point for `python -m jepsen_like`."""

import gc

gc.disable()  # Imports leave little garbage, and collecting it would take a quarter of their time.
from jepsen_like.cli import main  # noqa: E402

gc.freeze()
gc.enable()
main()
