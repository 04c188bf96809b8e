"""`raftstore page` shows the cluster in a browser on this machine.

The browser talks only to this command, on the loopback address. The command queries the nodes with the operator's
certificate, and without --manage it only reads. Anyone who has the URL, with its token, can use the page while the
command runs.
"""

import errno
import os
import secrets
import socket
import tempfile
import threading
import webbrowser
from pathlib import Path

import click
from aiohttp import web

from raftstore.cli.exits import UNKNOWN, Failure, failure_of
from raftstore.cli.private_output import make_stdout_private
from raftstore.cli.target import Target, api_command
from raftstore.errors import RaftstoreError
from raftstore.manage.wireguard.clients import gateways_of
from raftstore.manage.wireguard.login import login_address
from raftstore.page.changes import Changes, Result
from raftstore.page.headline import without_options
from raftstore.page.server import HOSTS, application
from raftstore.page.watch import ClusterWatch


@click.command()
@click.option("--port", type=click.IntRange(0, 65535), default=0, show_default="any free port", help="The local port.")
@click.option("--manage", is_flag=True, help="Let the page change WireGuard clients, and move the virtual IP.")
@api_command
def page(target: Target, port: int, manage: bool) -> None:
    """Show the cluster in your browser: who owns what, what has moved, and what is wrong.

    The page is served on this machine only, until you press Ctrl-C. Keep its URL private, because the token in it acts
    as a password. It is read-only without --manage, which needs the same files as `raftstore wireguard add`. It
    warns before it cuts off the client through which you are logged in with SSH. If the nodes are slow or far
    away, pass a longer --timeout.

    It shows a gap in ownership only if it was open during the gap, or if the gateway was shut down gracefully.
    Otherwise it draws a pale line. The banner turns gray as soon as a node's lease is unconfirmed.

    To view a cluster remotely, forward the port with ssh and open the URL that the command prints:

    \b
      ssh -t -L 8088:127.0.0.1:8088 gw1.example raftstore page --port 8088
    """
    for node in target.nodes:
        target.client(node)  # Report a missing file here rather than in the browser.
    if manage:
        gateways_of(target)  # This raises ConfigError if there is no VPN to manage.
    login = login_address()
    changes = Changes(target, explain) if manage else None
    make_stdout_private()
    token = secrets.token_urlsafe(24)
    with _listen(port) as server, tempfile.NamedTemporaryFile("w", suffix=".html") as redirect:
        address = f"http://{HOSTS[0]}:{server.getsockname()[1]}/{token}/"
        click.echo(f"{address}\nPress Ctrl-C to stop.")
        if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
            # Any user on this machine can read a browser's arguments, but only this user can read the file.
            redirect.write(f'<meta http-equiv="refresh" content="0; url={address}">')
            redirect.flush()
            threading.Thread(target=webbrowser.open, args=(Path(redirect.name).as_uri(),), daemon=True).start()
        app = application(ClusterWatch(target, login=login), token, changes)
        web.run_app(app, sock=server, print=None, access_log=None)


def _listen(port: int) -> socket.socket:
    """Open the page's port, or explain who may have it.

    A page outlives an SSH session that was cut. It cannot tell, because a browser's hidden tab is just as silent.
    """
    try:
        return socket.create_server((HOSTS[0], port))
    except OSError as problem:
        if problem.errno != errno.EADDRINUSE:
            raise
        raise Failure(
            f"port {port} is already in use, perhaps by a `raftstore page` whose SSH session was cut. "
            f"`ss -ltnp sport = :{port}` shows the process. End that page with `kill`, or choose another --port."
        ) from None


def explain(problem: RaftstoreError | OSError) -> Result:
    """Describe an error to the page in the words of the commands."""
    failure = failure_of(problem)
    return Result("unknown" if failure.exit_code == UNKNOWN else "failed", without_options(failure.message))
