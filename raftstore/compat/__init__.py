"""Names, flags, routes, keys and metrics from release 07bbe2d that later releases have replaced.

Each is built on its successor, and warns once about what replaces it (`notices.py`). The rest of raftstore has one
small hook for each. The old names do not appear in any help page. `docs/reference/older-releases.md` lists them with
the advice from their warnings, so pass both to `notices.py` as string literals.

This file imports nothing, because each module belongs to the layer that it serves. No module here imports the module
that contains its hook, not even indirectly or for annotations. A `Protocol` says what it needs of that module's class.

    shared values
        notices.py      deprecation warnings
        routing.py      names of `raftstore.routing`
        config.py       keys of cluster.conf, and methods and arguments of `ClusterConfig`
    store
        mapping.py      what is left of the protocol that moved sticky sessions: its answers and its refusal
        node.py         methods and arguments of `Node`
        client.py       methods of `Client`
        loopback.py     where HTTP without TLS is allowed
        api.py          routes, metrics, and the API over plain TCP
    tools
        options.py      flags of commands that still exist
        cli_route.py    old forms of `raftstore route`
        cli_mapping.py  `raftstore mapping`
        cli_bench.py    `raftstore bench`
"""
