"""WireGuard's messages, to the extent that they can be recorded and forged without keys."""

import os
import select

from jepsen_like.tunnel.user import ARRIVES_S

INITIATION = 1
RESPONSE = 2
DATA = 4


def next_message(receiver, kind=None):
    """Wait for a datagram, and skip those that are not of this kind."""
    while select.select([receiver], [], [], ARRIVES_S)[0]:
        message = receiver.recv(2000)
        if kind in (None, message[0]):
            return message
    raise TimeoutError("no such message has come")


def forged_data(response=bytes(8)):
    """Return a keepalive for the session of this handshake response. It is valid except for its authentication tag."""
    return bytes((DATA, 0, 0, 0)) + response[4:8] + bytes(8) + os.urandom(16)
