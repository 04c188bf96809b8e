"""The command `raftstore` with its first help page and its list of subcommands.

Each subcommand lives in a module of its own, which is imported only when somebody calls the subcommand.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

import click

from raftstore import IS_COMPILED, __version__
from raftstore.cli.exits import Commands


class LazyCommand(click.Command):
    """Stands for a command of another module, which is imported when somebody calls the command.

    All modules together need half a second to import. `raftstore --help` needs only the summaries, and each command
    needs only its own imports.
    """

    def __init__(self, name: str, module: str, summary: str, *, hidden: bool = False) -> None:
        super().__init__(name, short_help=summary, hidden=hidden)
        self._module = module

    def load(self) -> click.Command:
        """Import the module and return its command, which has the same name as this one."""
        command = getattr(import_module(self._module), str(self.name))
        assert isinstance(command, click.Command)
        return command

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Make the context of the real command. Click calls this first, and then runs the command of the context."""
        from raftstore.cli.empty_values import refuse_empty_values  # `raftstore --help` does without its imports.

        command = self.load()
        if parent is not None and not parent.resilient_parsing:  # The shell's completion must not fail.
            refuse_empty_values(command, args, parent)
        return command.make_context(info_name, args, parent, **extra)


COMMANDS = (
    LazyCommand("audit", "raftstore.cli.audit", "Read or verify the trail of ownership changes and refusals."),
    LazyCommand("bootstrap", "raftstore.cli.member", "Bootstrap a new cluster, once in its life."),
    LazyCommand("bundle", "raftstore.cli.install", "Write one file for each machine, with all that its node needs."),
    LazyCommand("cert", "raftstore.cli.cert", "Issue and revoke certificates of the cluster."),
    LazyCommand("config", "raftstore.cli.config", "Check the configuration, and change the shared settings."),
    LazyCommand("demo", "raftstore.cli.demo.command", "Break a cluster of three real nodes and see what it promises."),
    LazyCommand("doctor", "raftstore.cli.doctor", "Examine whether this machine can run its node."),
    LazyCommand("drain", "raftstore.cli.node", "Move all sessions off a node before you stop it."),
    LazyCommand(
        "example", "raftstore.cli.example", "Print a file to copy, such as the systemd unit or the alert rules."
    ),
    LazyCommand("failover", "raftstore.cli.node", "Take over all sessions of a node that is gone."),
    LazyCommand("init", "raftstore.cli.init", "Write the configuration and certificates of a new cluster."),
    LazyCommand("install", "raftstore.cli.install", "Make this machine the node of a bundle, and start it."),
    LazyCommand("leader", "raftstore.cli.node", "Hand the cluster's leadership to another node."),
    LazyCommand("member", "raftstore.cli.member", "Add, remove and replace nodes while the cluster serves."),
    LazyCommand("openapi", "raftstore.cli.openapi", "Print the description of the HTTP API, for client generators."),
    LazyCommand("outcome", "raftstore.cli.node", "Show what became of an operation whose outcome was unknown."),
    LazyCommand("page", "raftstore.cli.page", "Watch the cluster in your browser."),
    LazyCommand("recover", "raftstore.cli.snapshot", "Go on from one node after the others are gone for good."),
    LazyCommand("route", "raftstore.cli.route", "Show which node to ask about a session."),
    LazyCommand("run", "raftstore.cli.run", "Run one node in the foreground."),
    LazyCommand("session", "raftstore.cli.session", "Look at sessions, and create, move or end them."),
    LazyCommand("snapshot", "raftstore.cli.snapshot", "Save the state of a cluster to a file, and restore it."),
    LazyCommand("status", "raftstore.cli.status", "Show the state of every node, and what needs attention."),
    LazyCommand("undrain", "raftstore.cli.node", "Let a drained node take sessions again."),
    LazyCommand("uninstall", "raftstore.cli.install", "Remove the node from this machine, and keep its data."),
    LazyCommand("upgrade", "raftstore.cli.upgrade", "Convert the data of the first release."),
    LazyCommand("wal", "raftstore.cli.wal", "Look into the data directory of a node, even while it runs."),
    LazyCommand("wireguard", "raftstore.cli.wireguard", "Add, show, move and remove clients of WireGuard gateways."),
    LazyCommand("bench", "raftstore.compat.cli_bench", "Deprecated.", hidden=True),
    LazyCommand("mapping", "raftstore.compat.cli_mapping", "Deprecated.", hidden=True),
)


@click.group(
    cls=Commands,
    commands=COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110, "show_default": True},
)
@click.version_option(
    __version__, prog_name="raftstore", message="%(prog)s, version %(version)s" + " (compiled)" * IS_COMPILED
)
def main() -> None:
    """Run and operate nodes that agree on which VPN gateway owns a session.

    Three or five nodes form a cluster, and the cluster gives each session exactly one owner. Most commands ask a
    running node through its API. These need no running node, because they work with files on this machine: init,
    doctor, config check, cert, route, wal, audit, snapshot inspect, snapshot restore, recover and upgrade. Of these
    groups, cert revoke, cert forget, cert rotate-ca and audit tail ask nodes, and so do audit owner, verify and head if
    no audit files are here.

    \b
    See it work, in less than a minute:
      raftstore demo
      raftstore demo --wireguard        # a download goes on although its VPN gateway is killed; needs root rights

    \b
    Start a cluster on this machine:
      raftstore init mycluster && cd mycluster
      raftstore run --node vpn-1        # then vpn-2 and vpn-3, each in a terminal of its own
      raftstore status --watch

    \b
    Start a cluster on three machines:
      raftstore init gw --host gw1 --host gw2 --host gw3 && cd gw
      ssh gw1 sudo raftstore install - < vpn-1.bundle        # and so on for each machine
      raftstore bootstrap

    \b
    Create a session, move it, and see who owns it:
      raftstore session create alice --ttl 1h --node vpn-1
      raftstore session migrate alice --expected-version 1 --to vpn-2 --node vpn-1
      raftstore session explain alice

    \b
    Exit status:
      0  It worked.
      1  There was an error. The message says what to do.
      2  The command line or cluster.conf has a mistake, so nothing was done.
      3  The node could not prove that it has a majority, so nothing was done.
      4  The operation was rejected, so it was not done.
      5  The outcome is unknown. `raftstore outcome` tells it later.
      6  From `raftstore status`: the cluster serves, but a node or some sessions need you.
         From `raftstore audit`: the answer holds, but not all nodes could confirm it.
         From `raftstore wireguard probe`: the handshake has passed, but a ping was not answered.
         From `raftstore wireguard import`: some peers were left out.
      75 Only from `raftstore run`: the gateway has given up for a reason that may pass. Start it again.
    """
