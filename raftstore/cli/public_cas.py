"""Keeps a command from loading the machine's public CAs, which it never trusts.

aiohttp parses their file twice when it is imported, and that is a third of a short command's instructions. Only the
command line may prevent it, because a program that uses the library may need aiohttp's default TLS context.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

CA_FILE = "SSL_CERT_FILE"  # OpenSSL's variable


@contextmanager
def hiding_public_cas() -> Iterator[None]:
    """Hide them from a block that may import aiohttp. Programs that the command starts later see them again."""
    if "aiohttp" in sys.modules:  # By now, another thread may be reading the environment.
        yield
        return
    before = os.environ.get(CA_FILE)
    os.environ[CA_FILE] = os.devnull
    try:
        yield
    finally:
        if before is None:
            del os.environ[CA_FILE]
        else:
            os.environ[CA_FILE] = before
