"""Changes the local time zone of this process."""

import os
import time
from contextlib import contextmanager
from unittest import mock


@contextmanager
def local_zone(name):
    """Make `name` the local zone, as the TZ variable does."""
    try:
        with mock.patch.dict(os.environ, TZ=name):
            time.tzset()
            yield
    finally:
        time.tzset()
