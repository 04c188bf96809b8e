"""`raftstore example` prints the files that operators copy to their machines."""

from __future__ import annotations

import click

from raftstore import deploy


@click.command()
@click.argument("name", type=click.Choice(list(deploy.FILES)), metavar="[NAME]", required=False)
def example(name: str | None) -> None:
    """Print a file to copy, such as the systemd unit or the alert rules.

    Without NAME, it lists the files.

    \b
    Examples:
      raftstore example
      raftstore example alerts.yml > /etc/prometheus/raftstore.yml
      raftstore example openvpn/hook > hook && chmod +x hook
      raftstore example kubernetes/embedded.yaml > vpn.yaml
    """
    if name is not None:
        click.echo(deploy.text(name), nl=False)
        return
    width = max(map(len, deploy.FILES))
    for known, purpose in deploy.FILES.items():
        click.echo(f"{known:{width}}  {purpose}")
