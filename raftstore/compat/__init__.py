"""What programs of release 07bbe2d use and later releases have replaced: names, flags, routes, keys and metrics.

Each is built on its successor, and says once what that is (`notices.py`). The rest of raftstore has one small hook for
each. The old names appear in no help page. `docs/upgrading.md` lists them with the advice of their
warnings, so give both to `notices.py` as literal texts.

This file imports nothing, because each module stands on the floor that it serves. No module here imports at run time
the one that has its hook.

    shared values
        notices.py      how users are told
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
