"""`raftstore cert` issues further certificates with the cluster's private CA."""

from __future__ import annotations

from datetime import UTC, datetime
from difflib import get_close_matches
from pathlib import Path

import click
from click.core import ParameterSource

from raftstore.cli.output import print_progress
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import Target, common_options, node_option
from raftstore.compat.options import ca_key_option
from raftstore.manage.certificates import certify, read_ca
from raftstore.manage.cluster import OPERATOR
from raftstore.manage.rotation import rotate
from raftstore.transport import certs
from raftstore.transport.certs import GATEWAY, READ, ROLES, client_uri, issue_client, revoked_path


@click.group()
def cert() -> None:
    """Issue certificates with the cluster's private CA.

    Run these commands on the machine that keeps the CA's key.
    """


@cert.command("renew")
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
@ca_key_option
@common_options()
def renew(target: Target, names: tuple[str, ...], ca_key: Path | None) -> None:
    """Write new certificates and keys for these nodes over the old ones.

    Copy both files to their node. The node uses them for its next connections, without a restart. The name "operator"
    stands for the certificate with which you type commands.

    \b
      raftstore cert renew vpn-1 vpn-2 vpn-3 operator
    """
    for name in names:
        if name != OPERATOR:
            target.config.node(name)  # This raises ConfigError if there is no such node.
    ca = read_ca(target.config, ca_key, progress=print_progress)
    for name in names:
        cert_path, key_path = certify(ca, target.config, name)
        whose = "everybody who uses them" if name == OPERATOR else f"node {name}"
        click.echo(f"{cert_path} and {key_path} are new. Copy both to {whose}.")


@cert.command("client")
@click.argument("name")
@click.argument("directory", metavar="[DIR]", type=TypedPath(path_type=Path, file_okay=False), default=Path())
@click.option("--role", type=click.Choice(ROLES), default=READ, help="What its holder may do.")
@ca_key_option
@common_options(node_option("With --role gateway: the node whose sessions the holder steers."))
def client(target: Target, name: str, directory: Path, role: str, ca_key: Path | None) -> None:
    """Write a certificate for a person or a program that uses an API on a TCP port.

    NAME stands in the certificate, and in the audit trail beside everything that its holder changes. DIR gets the two
    files. Without it they are written here. The command never overwrites a file.

    \b
      read      sees status, sessions, metrics and the audit trail
      gateway   also steers the sessions of one node
      operator  may do everything

    \b
      raftstore cert client alice --role operator
      raftstore cert client prometheus
    """
    if (role == GATEWAY) != (target.node_id is not None):
        raise click.UsageError("Use --role gateway and --node together, or none of them.")
    if target.node_id is not None:
        target.config.node(target.node_id)  # This raises ConfigError if there is no such node.
    ca = read_ca(target.config, ca_key, progress=print_progress)
    issued = issue_client(ca, target.config.cluster, name, role, target.node_id)
    directory.mkdir(parents=True, exist_ok=True)
    pem = directory / f"{name}.pem"
    key = directory / f"{name}.key"
    issued.write(pem, key)
    if click.get_current_context().get_parameter_source("role") is ParameterSource.DEFAULT:
        click.echo(f"{name} has the role {role}, and can change nothing. Choose another one with --role.")
    click.echo(f"{pem} and {key} are new. To use them here: export RAFTSTORE_CERT={pem} RAFTSTORE_KEY={key}")


@cert.command("revoke")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@common_options()
def revoke(target: Target, names: tuple[str, ...]) -> None:
    """Refuse the certificates that these people, programs or nodes have now.

    The command writes their names into the file `revoked`, beside the certificate of the CA. Copy the file to all
    nodes. Each one reads it within a second, and ends the connections of those whom it names. Certificates that you
    make for them afterwards count.

    \b
      raftstore cert revoke alice
    """
    config = target.config
    now = datetime.now(UTC)
    known = {*config.node_ids, *(file.stem for file in config.ca_path.parent.rglob("*.pem"))}
    for name in names:
        client_uri(config.cluster, name, READ)  # This raises TransportError if nobody can have that name.
        if name not in known:
            near = " or ".join(get_close_matches(name, known))
            hint = f" Did you mean {near}?" if near else ""
            why = "because there may be a certificate elsewhere"
            click.echo(f"No node and no file here has the name {name}.{hint} It is revoked too, {why}.", err=True)
    path = revoked_path(config.ca_path)
    certs.add_revoked(config.ca_path, names, now)
    click.echo(f"{path} names {', '.join(names)}. Copy it to all nodes, into the directory of their ca.pem.")


@cert.command("rotate-ca")
@common_options()
def rotate_ca(target: Target) -> None:
    """Replace the certificate authority (CA) that signs all certificates, while the cluster serves.

    Type this where ca.key is, do what it says, and type it again, until it says that the old CA is gone. It goes
    on only if all nodes answer and have what they need for the next step.

    The command makes the new CA. To bring your own, first put it beside ca.pem as ca-new.pem and ca-new.key.

    \b
      raftstore cert rotate-ca
    """
    click.echo(rotate(target))
