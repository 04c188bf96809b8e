"""Wrong copies of the example VPN. `python wrong_nodes.py NAME ...` runs its commands with that server.

That they are wrong is model-labelled. Each differs from the example in one habit.
"""

import sys

from examples.session_vpn import __main__ as commands
from examples.session_vpn import server
from examples.session_vpn.protocol import verify


class NeverAsks(server.Server):
    """Serves each session that it has once bound."""

    def may_pass(self, tunnel):
        return True

    def drop(self, session_id):
        """It would ask `owns()` too."""


class Revives(server.Server):
    """Remembers the keys that it has seen, and lets `attach` begin their sessions again."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.known = {}

    def carry(self, session):
        self.known[session.session_id] = session
        super().carry(session)

    async def attach(self, request, remote):
        session = self.known.get(request.session_id)
        if session is None:
            return await super().attach(request, remote)
        verify(request, self.unseal(session)[0])
        binding = server.binding(remote, request.nonce)
        return await self.node.attach(request.session_id, binding=binding, nonce=request.nonce, value=session.value)


class NeverTakesUp(server.Server):
    """Serves only clients that ask."""

    async def take_up(self, session):
        """It waits for the client."""


if __name__ == "__main__":
    server.Server = globals()[sys.argv.pop(1)]
    commands.main()
