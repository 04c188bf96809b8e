"""`raftstore page` shows the cluster in a browser on this machine.

The browser talks only to this command, on the loopback address. The command asks the nodes with the operator's own
certificate, and only reads. Whoever has the address with its token can look for as long as the command runs.
"""

from __future__ import annotations

import os
import secrets
import socket
import tempfile
import threading
import webbrowser
from pathlib import Path

import click
from aiohttp import web

from raftstore.cli.target import Target, api_command
from raftstore.page.server import HOSTS, application
from raftstore.page.watch import ClusterWatch


@click.command()
@click.option("--port", type=click.IntRange(0, 65535), default=0, show_default="a free one", help="Listen here.")
@api_command
def page(target: Target, port: int) -> None:
    """Show the cluster in your browser: who owns what, what has moved, and what is wrong.

    The page is served on this machine only, until you press Ctrl-C. Keep its address to yourself, because it has a
    token in place of a password. The page can change nothing.

    To look at a cluster from elsewhere, let ssh forward the port, and open the address that the command prints:

    \b
      ssh -t -L 8088:127.0.0.1:8088 gw1.example raftstore page --port 8088
    """
    for node in target.nodes:
        target.client(node)  # If a file is missing, this says so here and not in the browser.
    token = secrets.token_urlsafe(24)
    with socket.create_server((HOSTS[0], port)) as server, tempfile.NamedTemporaryFile("w", suffix=".html") as redirect:
        address = f"http://{HOSTS[0]}:{server.getsockname()[1]}/{token}/"
        click.echo(f"{address}\nPress Ctrl-C to end this.")
        if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
            # Everybody on this machine can read the arguments of a browser, and only this user can read the file.
            redirect.write(f'<meta http-equiv="refresh" content="0; url={address}">')
            redirect.flush()
            threading.Thread(target=webbrowser.open, args=(Path(redirect.name).as_uri(),), daemon=True).start()
        web.run_app(application(ClusterWatch(target), token), sock=server, print=None, access_log=None)
