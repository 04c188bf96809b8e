"""`raftstore openapi` prints the description of the HTTP API, for those who have no running node."""

from __future__ import annotations

import json

import click

from raftstore.store.admin.openapi import document


@click.command()
def openapi() -> None:
    """Print the description of the HTTP API as an OpenAPI document, from which generators make clients.

    It needs neither a node nor cluster.conf. A node of this release answers GET /v1/openapi.json with the same.

    \b
      raftstore openapi > openapi.json
    """
    click.echo(json.dumps(document(), indent=2))
