"""Prints facts about cluster.conf. It reads triples of table, key and value, and tries each of them alone."""

import json
import sys

from raftstore import ClusterConfig, ConfigError

WIREGUARD = {"address": "198.51.100.10", "clients": ["192.0.2.128/25"]}  # the keys that have no default


def smallest():
    return {"cluster": "vpn", "node": [{"id": "vpn-1", "peer": "127.0.0.1:1"}]}


def is_accepted(table, key, value):
    content = smallest()
    if table == "":
        content[key] = value
    elif table == "node":
        content["node"][0][key] = value
    elif table == "wireguard":
        content[table] = {**WIREGUARD, key: value}
    else:
        content[table] = {key: value}
    try:
        ClusterConfig.from_dict(content, base_dir="/")
    except ConfigError:
        return False
    return True


def facts(settings):
    defaults = ClusterConfig.from_dict(smallest(), base_dir="/")
    for table, key, value in settings:
        if is_accepted(table, key, value):
            path = ("cluster.conf", f"{table}.{key}".lstrip("."))
            yield (*path, f"may be {json.dumps(value)}")
            default = getattr(getattr(defaults, table, defaults), key, None)
            if isinstance(default, (int, str)):
                yield (*path, f"has the default {json.dumps(default)}")


print(json.dumps(list(facts(json.load(sys.stdin)))))
