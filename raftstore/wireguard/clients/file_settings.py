"""Settings for client files, kept in the shared table so that every machine writes the same files.

They override the keys of the same name in [wireguard], but only in client files. `reach.py` says how their networks
and DNS servers affect what clients may reach.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import orjson

from raftstore.config import WireguardTable
from raftstore.config.pasted_addresses import read_dns, read_endpoint, read_network
from raftstore.config.typed_values import reading
from raftstore.config.wireguard import doubt_about_mtu, misfit_in, read_typed_keys
from raftstore.errors import InvalidArgument
from raftstore.protocol.ops import TABLE_VALUE_BYTES_MAX
from raftstore.system.programs import CommandError

FILE_SETTINGS = "wireguard-files"  # the key in the shared table
NETWORKS = "wireguard-networks"  # the key of the networks that replace those of cluster.conf at the gateways too
FILE_KEYS = ("endpoint", "dns", "networks", "mtu")


def for_files(gateways: WireguardTable, entries: Mapping[str, bytes], **changes: object) -> WireguardTable:
    """Return the effective [wireguard] settings for client files, overridden by the shared table and `changes`.

    Raises InvalidArgument for an invalid change, and CommandError for an invalid value in the table. Other programs can
    write to the table, and `wg-quick` runs some lines of a file as root.
    """
    changed = _with_values(gateways, read_typed_keys(changes, may_be_empty=True))
    if "mtu" in changes and (doubt := doubt_about_mtu(changed.mtu)):
        raise InvalidArgument("mtu", doubt)
    try:
        stored = orjson.loads(entries.get(FILE_SETTINGS, entries.get(NETWORKS, b"{}")))
        return _with_values(changed, {key: stored[key] for key in FILE_KEYS if key in stored.keys() - changes.keys()})
    except InvalidArgument as refusal:
        why = str(refusal).rstrip(".")
    except AttributeError, TypeError, ValueError:
        why = "they are unreadable"
    raise CommandError(
        f"the cluster's settings for client files cannot be used: {why}. Change them with `raftstore "
        "wireguard client-settings`, or reset them with its --reset option."
    )


def pack_file_settings(settings: WireguardTable) -> bytes:
    """Return the value for the table. It includes every key, so that no file depends on one machine's cluster.conf."""
    value = orjson.dumps({key: getattr(settings, key) for key in FILE_KEYS})
    if len(value) > TABLE_VALUE_BYTES_MAX:
        problem = f"the settings would take {len(value)} bytes, and the limit is {TABLE_VALUE_BYTES_MAX}"
        raise InvalidArgument("networks", f"{problem}; use fewer and larger networks, or keep them in cluster.conf")
    return value


def pack_networks(settings: WireguardTable) -> bytes:
    """Return the value for `NETWORKS`."""
    return orjson.dumps({"networks": settings.networks})


def _with_values(gateways: WireguardTable, values: Mapping[str, Any]) -> WireguardTable:
    usual = dict(values)
    if values.get("endpoint", "") != "":
        usual["endpoint"] = _read("endpoint", values["endpoint"], lambda text: read_endpoint(text, gateways.port))
    if "dns" in values:
        usual["dns"] = _read_all("dns", values["dns"], _dns)
    if "networks" in values:
        usual["networks"] = _read_all("networks", values["networks"], read_network)
    if type(values.get("mtu", 0)) is not int or values.get("mtu", 0) >= 1 << 16:
        raise InvalidArgument("mtu", "it must be a whole number below 65536")
    settings = replace(gateways, **usual)
    if not settings.endpoint and not settings.address:
        raise InvalidArgument("endpoint", "there is no virtual IP, so clients need an endpoint")
    if misfit := misfit_in(settings):
        raise InvalidArgument(misfit.key, f"{misfit.problem}. {misfit.remedy}")
    return settings


def _read_all(key: str, texts: Iterable[str], read: Callable[[str], object]) -> tuple[str, ...]:
    if isinstance(texts, str):
        raise InvalidArgument(key, "it must be a list")
    return tuple(dict.fromkeys(_read(key, text, read) for text in texts))


def _read(key: str, text: object, read: Callable[[str], object]) -> str:
    if not isinstance(text, str):
        raise InvalidArgument(key, f"{text!r} cannot be used, because it is not a string")
    with reading(key):
        return str(read(text))


def _dns(text: str) -> str:
    try:
        return read_dns(text.strip())
    except ValueError as error:
        raise ValueError(f"{text!r} cannot be used, because {error}; write it like 10.0.0.53") from None
