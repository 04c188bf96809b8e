"""`raftstore partition` cuts a node off from its peers, so that you can watch how the cluster handles that."""

import click

from raftstore.cli.output import show
from raftstore.cli.target import Target, common_options, node_option, output_option, timeout_option
from raftstore.client import Client
from raftstore.errors import InvalidArgument
from raftstore.manage.cluster import TIMEOUT_DEFAULT_S
from raftstore.manage.errors import RefusedError
from raftstore.status import IsolateAnswer
from raftstore.system.shell import shell_command
from raftstore.system.wording import listed


@click.command()
@click.option("--heal", is_flag=True, help="Let the node connect to its peers again.")
@common_options(
    node_option("The node to cut off, or to heal.", required=True),
    output_option,
    timeout_option(TIMEOUT_DEFAULT_S),
)
def partition(target: Target, heal: bool) -> None:
    """Cut a node off from its peers, or heal the cut. This is for demonstrations and tests.

    The node must have been started with `raftstore run --debug-faults`. It closes its connections to all other nodes,
    and refuses new ones until you pass --heal or restart it. Its API still answers, and no firewall rule is changed.

    The other nodes notice this cut immediately, whereas a network that drops packets makes them wait for a timeout.

    \b
      raftstore partition --node vpn-3
      raftstore partition --node vpn-3 --heal
    """
    node_id = target.node_id
    assert node_id is not None

    async def isolate(client: Client) -> IsolateAnswer:
        peers = [] if heal else await _peers_of(client, node_id)
        try:
            return await client.isolate(peers)
        except InvalidArgument as refusal:
            if refusal.field != "path":  # Without the flag, the node does not have the route.
                raise
            run = shell_command("raftstore run --debug-faults --node", node_id)
            raise RefusedError(
                f"{node_id} was started without --debug-faults, so this command cannot cut it off. "
                f"Stop it, and start it again with `{run}`."
            ) from None

    done = target.ask(isolate)
    if heal:
        show(target.output, done, f"{node_id} may connect to its peers again")
    else:
        show(target.output, done, f"{node_id} is cut off from {listed(done['peers'])}")


async def _peers_of(client: Client, node_id: str) -> list[str]:
    """Ask the node for its peers, because the local cluster.conf may lack a member."""
    peers = sorted(peer["node"] for peer in (await client.status())["peers"])
    if not peers:
        raise RefusedError(
            f"{node_id} has no peers to be cut off from. It is the only node, has the strategy sticky, or belongs to "
            "no cluster yet."
        )
    return peers
