"""`raftstore openapi` prints the description of the HTTP API, without needing a running node."""

import json

import click

from raftstore.node.http.openapi import document


@click.command()
def openapi() -> None:
    """Print the OpenAPI description of the HTTP API, for example to generate a client.

    This needs neither a node nor cluster.conf. Nodes of this release serve the same document at GET /v1/openapi.json.

    \b
      raftstore openapi > openapi.json
    """
    click.echo(json.dumps(document(), indent=2))
