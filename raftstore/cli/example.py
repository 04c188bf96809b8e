"""`raftstore example` prints the files that operators and developers copy."""

import click

from raftstore import deploy


@click.command()
@click.argument("name", type=click.Choice(list(deploy.FILES)), metavar="[NAME]", required=False)
def example(name: str | None) -> None:
    """Print a file to copy, such as the systemd unit, the alert rules or a recipe.

    Without NAME, it lists the files.

    tcp_server.py needs only this package, and a cluster from `raftstore init` in which each [[node]] table has a
    public_address. The two recipes that are tests need pytest and pytest-asyncio.

    \b
    Examples:
      raftstore example
      raftstore example alerts.yml > /etc/prometheus/raftstore.yml
      raftstore example openvpn/hook > hook && chmod +x hook
      raftstore example kubernetes/embedded.yaml > vpn.yaml
      raftstore example tcp_server.py > tcp_server.py
      raftstore example recipes/resume.py > resume.py
    """
    if name is not None:
        click.echo(deploy.text(name), nl=False)
        return
    width = max(map(len, deploy.FILES))
    for known, purpose in deploy.FILES.items():
        click.echo(f"{known:{width}} {purpose}")
