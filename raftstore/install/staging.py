"""Examines the files of a bundle and this machine, before anything is installed."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from raftstore.config import ClusterConfig
from raftstore.config.file import ConfigFile
from raftstore.doctor import Check, Report, examine
from raftstore.errors import ConfigError, TransportError
from raftstore.install.machine import Machine
from raftstore.install.places import file_places
from raftstore.manage.bundles.file_format import AUTHORITY, CERTIFICATE, CONFIG, KEY, SERVER_KEY, Bundle, BundleError
from raftstore.members import WITNESS
from raftstore.service.options import RunOptions
from raftstore.system.atomic_files import write_atomically
from raftstore.transport.certs import read_revoked
from raftstore.transport.pem import certificates_in, key_block_in, pem_of
from raftstore.transport.tls import TlsFiles, check_files
from raftstore.wireguard.clients.keys import read_key


def config_in(bundle: Bundle, machine: Machine) -> ClusterConfig:
    """Return what the bundle's cluster.conf would mean on this machine. Raises ConfigError or BundleError."""
    source = f"the bundle's {CONFIG}"
    try:
        values = ConfigFile(bundle.files[CONFIG], source).values
    except ConfigError as error:
        raise ConfigError(f"{error} Do that where the bundle was built, and run `raftstore bundle` there.") from None
    config = ClusterConfig.from_dict(values, base_dir=machine.directory, source=source)
    if config.cluster != bundle.cluster:
        raise BundleError(f"The bundle is for the cluster {bundle.cluster}, but its {CONFIG} is for {config.cluster}.")
    is_gateway = config.wireguard is not None and config.node(bundle.node_id).role != WITNESS
    if is_gateway != (SERVER_KEY in bundle.files):
        problem = "lacks the gateways' key" if is_gateway else f"contains a key that {bundle.node_id} must not have"
        raise BundleError(f"The bundle {problem}, {SERVER_KEY}. Rebuild it with `raftstore bundle`.")
    return config


@contextmanager
def staged(bundle: Bundle) -> Iterator[Path]:
    """Yield a private temporary directory with the bundle's files, because OpenSSL reads only files.

    Raises BundleError if the node could not start with them.
    """
    with TemporaryDirectory(prefix="raftstore-") as name:
        stage = Path(name)
        for member, data in bundle.files.items():  # `read_bundle` has allowed only the known names.
            write_atomically(stage / member, data, 0o600)
        try:
            _check(bundle, stage)
        except (TransportError, ConfigError) as problem:
            raise BundleError(str(problem).replace(f"{stage}/", "the bundle's ")) from None
        yield stage


def _check(bundle: Bundle, stage: Path) -> None:
    files = TlsFiles(stage / AUTHORITY, stage / CERTIFICATE, stage / KEY)
    check_files(files, bundle.cluster, bundle.node_id, now=datetime.now(UTC))
    read_revoked(files.ca)
    pure = {name: pem_of(certificates_in(stage / name)) for name in (AUTHORITY, CERTIFICATE)}
    pure[KEY] = key_block_in(files.key, files.cert).pem()
    if SERVER_KEY in bundle.files:
        pure[SERVER_KEY] = f"{read_key(stage / SERVER_KEY)}\n".encode()
    for name, data in pure.items():
        if data != bundle.files[name]:
            raise BundleError(f"The bundle's {name} contains unexpected data. Rebuild it with `raftstore bundle`.")


def examine_staged(config: ClusterConfig, node_id: str, options: RunOptions, stage: Path) -> Report:
    """Run the checks of `raftstore doctor` as if the staged files were installed."""
    node = config.node(node_id)
    staged_node = replace(node, cert=stage / CERTIFICATE, key=stage / KEY)
    gateways = config.wireguard
    if gateways is not None and (stage / SERVER_KEY).exists():
        gateways = replace(gateways, key=str(stage / SERVER_KEY))
    trial = replace(
        config,
        tls=replace(config.tls, ca=str(stage / AUTHORITY)),
        nodes=tuple(staged_node if each is node else each for each in config.nodes),
        wireguard=gateways,
    )
    devices = [place.device for place in options.gates]
    report = examine(
        trial,
        node_id,
        gated_devices=devices,
        has_gate=not options.no_gate,
        needs_others=False,
        has_announce_program=options.announce is not None,
    )

    def with_real_paths(check: Check) -> Check:
        for member, place in file_places(config, node).items():
            check = replace(check, detail=check.detail.replace(str(stage / member), str(place)))
        return check

    return replace(report, checks=tuple(map(with_real_paths, report.checks)))
