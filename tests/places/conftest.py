import contextlib

import pytest

from jepsen_like.tunnel.user import why_no_laboratory


@pytest.fixture
def stack():
    """For namespaces and what runs in them."""
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as made:
        yield made
