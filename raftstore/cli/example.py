"""`raftstore example` prints the files that operators and developers copy."""

from pathlib import PurePath

import click

from raftstore import deploy

_WITH_FOLDER = {PurePath(name).name: name for name in deploy.FILES}


class _FileName(click.Choice[str]):
    """The name of a file, with or without its folder."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return super().convert(_WITH_FOLDER.get(value, value), param, ctx)


@click.command()
@click.argument("name", type=_FileName(list(deploy.FILES)), metavar="[NAME]", required=False)
def example(name: str | None) -> None:
    """Print a file to copy, such as the systemd unit, the alert rules or a recipe.

    Without NAME, it lists the files. You may omit a file's folder.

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
