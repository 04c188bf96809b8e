"""The files that `install` and `uninstall` write, keep and refuse, under a scratch root."""

import fcntl
import itertools
import os
import shutil
import socket
import stat
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from click.testing import CliRunner

from raftstore import deploy
from raftstore.cli.main import main
from raftstore.config import ClusterConfig
from raftstore.errors import ConfigError, TransportError
from raftstore.hook.places import GatedPlace
from raftstore.install import BundleError, InstallError, RunOptions, installing, read_bundle, uninstalling
from raftstore.manage.bundles.file_format import pack
from raftstore.manage.certificates import rotation
from raftstore.manage.certificates.issuing import read_ca
from raftstore.manage.cluster import Cluster
from raftstore.manage.members.node_files import forget
from raftstore.storage.identity import Identity, write_identity
from raftstore.system.disk import OsDisk
from raftstore.transport.certs import create_ca, issue_node
from raftstore.wireguard.clients.keys import new_key
from tests.install.scratch_machine import Desk, Host
from tests.support.fake_cluster import cli

pytestmark = pytest.mark.slow

GATEWAYS = {"address": "192.0.2.5", "clients": ["10.8.0.0/24"]}


def refused(host, bundle, why, error=InstallError, **arguments):
    before = host.everything()
    with pytest.raises(error, match=why):
        host.install(bundle, **arguments)
    assert host.everything() == before


def with_files(bundle, files):
    return replace(bundle, files={**bundle.files, **files})


def leave_data(directory, cluster, node_id):
    directory.mkdir(parents=True, exist_ok=True)
    write_identity(OsDisk(), str(directory), Identity(cluster, node_id, 0, "shared", 7))


def test_a_node_is_installed_once(desk, host):
    former_umask = os.umask(0o077)
    try:
        host.install(desk.bundle())
    finally:
        os.umask(former_umask)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in (host.etc, *host.etc.iterdir())}
    public = dict.fromkeys(("cluster.conf", "ca.pem", "vpn-2.pem", "installed.json"), 0o644)
    assert modes == public | {"raftstore": 0o755, "data": 0o755, "vpn-2.key": 0o600}
    for name in ("cluster.conf", "ca.pem", "vpn-2.pem", "vpn-2.key"):
        assert (host.etc / name).read_bytes() == (desk.directory / name).read_bytes()
    assert f"\nExecStart={host.machine.python} -I -m raftstore run --node %i --log-format json\n" in host.unit()
    before = host.everything()
    assert host.install(desk.bundle()).steps == () and host.everything() == before


@pytest.mark.parametrize("was_copied_by_hand", [False, True])
def test_only_root_may_read_the_gateway_key(tmp_path, host, was_copied_by_hand):
    desk = Desk(tmp_path / "gateways", wireguard=GATEWAYS)
    key = host.etc / "server.key"
    if was_copied_by_hand:
        host.etc.mkdir()
        key.write_bytes((desk.directory / "server.key").read_bytes())
        key.chmod(0o644)
    host.install(desk.bundle())
    assert stat.S_IMODE(key.stat().st_mode) == 0o600


def test_only_root_may_read_a_certificate_that_shares_its_file_with_the_key(desk, host):
    both = b"".join((desk.directory / name).read_bytes() for name in ("vpn-2.pem", "vpn-2.key"))
    (desk.directory / "both.pem").write_bytes(both)
    files = 'id = "vpn-2"\ncert = "both.pem"\nkey = "both.pem"'
    desk.path.write_text(desk.path.read_text().replace('id = "vpn-2"', files))
    host.install(desk.bundle())
    assert (host.etc / "both.pem").read_bytes() == both
    assert stat.S_IMODE((host.etc / "both.pem").stat().st_mode) == 0o600


def test_a_dry_run_shows_the_same_steps_and_needs_no_root(desk, host):
    before = host.everything()
    host.change(owner=os.geteuid() + 1)
    *planned, enable, start = host.install(desk.bundle(), start=True, dry_run=True).steps
    assert (enable, start) == ("enable raftstore@vpn-2", "start raftstore@vpn-2")
    assert host.everything() == before
    refused(host, desk.bundle(), "needs root privileges")
    host.change(owner=os.geteuid())
    assert host.install(desk.bundle()).steps == tuple(planned)


def test_a_machine_without_systemd_is_reported(desk, host):
    (host.root / "run/systemd/system").rmdir()
    refused(host, desk.bundle(), "systemd is not running", start=True)


def test_without_systemd_a_bundle_is_only_unpacked(desk, host):
    """As in a container, where there is no systemctl, and the node may not be root."""
    (host.root / "run/systemd/system").rmdir()
    host.change(run=None, owner=os.geteuid() + 1)
    installed = host.install(desk.bundle())
    assert installed.next_steps.endswith(f"raftstore run --config {host.etc}/cluster.conf --node vpn-2")
    assert ClusterConfig.load(host.etc / "cluster.conf").node("vpn-2").key.exists()
    assert not host.machine.unit_path.exists()
    assert host.install(desk.bundle()).steps == ()


def test_without_systemd_a_node_is_uninstalled_once_it_has_stopped(desk, host):
    (host.root / "run/systemd/system").rmdir()
    host.change(run=None, owner=os.geteuid() + 1)
    host.install(desk.bundle())
    leave_data(host.etc / "data/vpn-2", "vpn", "vpn-2")
    with (host.etc / "data/vpn-2/lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(InstallError, match="Stop that process first"):
            host.uninstall()
    assert "nothing starts vpn-2 again" in host.uninstall().notes[-1]


def test_a_problem_stops_it_before_any_change_but_absent_nodes_do_not(desk, host):
    config = ClusterConfig.load(desk.path)
    desk.path.write_text(desk.path.read_text().replace("disk_free_min_bytes = 0", f"disk_free_min_bytes = {1 << 40}"))
    refused(host, desk.bundle(), "Nothing was changed, because vpn-2 could not work here: .* MiB free", start=True)
    desk.path.write_text(desk.path.read_text().replace(str(1 << 40), "0"))
    reports = []
    with socket.create_server(("127.0.0.1", config.node("vpn-1").peer.port)):  # It never answers.
        host.install(desk.bundle(), start=True, dry_run=True, examined=reports.append)
    assert not any("vpn-3" in check.detail for check in reports[0].checks if check.verdict != "ok")
    assert any("no node of this cluster answers" in check.detail for check in reports[0].checks)
    assert any(check.detail.startswith(f"{host.etc}/vpn-2.pem is valid") for check in reports[0].checks)


def test_a_renewed_certificate_is_not_undone(desk, host):
    old = desk.bundle()
    host.install(old)
    installed = host.install(desk.renew())
    assert (host.etc / "vpn-2.key").read_bytes() == (desk.directory / "vpn-2.key").read_bytes()
    assert installed.notes == ()
    refused(host, old, "older than what is installed: it was built on")
    host.install(old, allow_older=True)
    assert (host.etc / "vpn-2.key").read_bytes() == old.files["node.key"]


def test_old_certificates_in_a_new_bundle_are_noticed(desk, host):
    yesterday = datetime.now(UTC) - timedelta(days=1)
    bundle = desk.bundle()
    host.install(bundle)
    old = issue_node(read_ca(ClusterConfig.load(desk.path)), "vpn", "vpn-2", now=yesterday)
    refused(host, with_files(bundle, {"node.pem": old.cert_pem, "node.key": old.key_pem}), "vpn-2.pem is newer")
    with_former = bundle.files["ca.pem"] + create_ca("vpn", now=yesterday).cert_pem
    refused(host, with_files(bundle, {"ca.pem": with_former}), "an old CA back")
    with_next = bundle.files["ca.pem"] + create_ca("vpn", now=yesterday + timedelta(days=2)).cert_pem
    host.install(with_files(bundle, {"ca.pem": with_next}))
    refused(host, bundle, "lacks the newest CA")


def test_each_step_of_a_rotation_can_be_installed_but_not_undone(desk, host, monkeypatch):
    monkeypatch.setattr(rotation._Rotation, "_check_nodes", lambda *arguments: None)  # No node runs.
    bundles = [desk.bundle()]
    host.install(bundles[0])
    for step in (1, 2, 3):
        assert f"Step {step} of 3" in cli("cert", "rotate-ca", "-c", str(desk.path)).stdout
        bundles.append(read_bundle(desk.directory / "vpn-2.bundle"))
        host.install(bundles[-1])
        for name in ("ca.pem", "vpn-2.key"):
            assert (host.etc / name).read_bytes() == (desk.directory / name).read_bytes()
    for former in bundles[:-1]:
        refused(host, former, "older than what is installed|no CA in common")


def test_a_list_with_a_comment_in_another_encoding_is_merged_once(desk, host):
    (desk.directory / "revoked").write_bytes(b"alice # K\xf6ln\n")
    host.install(desk.bundle())
    assert host.install(desk.bundle()).steps == ()
    assert (host.etc / "revoked").read_bytes() == b"alice # K\xf6ln\n"


def test_a_list_that_cannot_be_decoded_is_neither_bundled_nor_replaced(desk, host):
    saved = "alice\n".encode("utf-16")
    (desk.directory / "revoked").write_text("bob\n")
    bundle = desk.bundle()
    host.install(bundle)
    for directory, action in ((desk.directory, desk.bundle), (host.etc, lambda: host.install(bundle))):
        (directory / "revoked").write_bytes(saved)
        with pytest.raises(TransportError, match=f"{directory}/revoked: line 1: .* Save the file as UTF-8"):
            action()
        assert (directory / "revoked").read_bytes() == saved


def test_a_bundle_with_a_cluster_conf_in_utf_16_says_how_to_rebuild_it(desk, host):
    bundle = desk.bundle()
    files = {**bundle.files, "cluster.conf": desk.path.read_text().encode("utf-16")}
    with pytest.raises(ConfigError, match=r"bundle's cluster\.conf: line 1: .* as UTF-8.* run `raftstore bundle`"):
        host.install(replace(bundle, files=files))


def test_the_operators_edits_are_kept(desk, host):
    (desk.directory / "revoked").write_text("alice\n")
    host.install(desk.bundle())
    edited = desk.path.read_text() + "# mine\n"
    (host.etc / "cluster.conf").write_text(edited)
    (host.etc / "revoked").write_bytes(b"alice\r\nbob # lost in K\xf6ln\r\n")
    assert host.install(desk.bundle()).steps == ()
    desk.add("# theirs")
    (desk.directory / "revoked").write_text("carol\n")
    [note] = host.install(desk.renew()).notes
    assert "cluster.conf.new" in note and (host.etc / "cluster.conf.new").read_text() == desk.path.read_text()
    assert (host.etc / "cluster.conf").read_text() == edited
    assert (host.etc / "revoked").read_bytes() == b"alice\r\nbob # lost in K\xf6ln\r\ncarol\r\n"
    (host.etc / "cluster.conf.new").unlink()
    assert host.install(desk.bundle()).steps == ()


@pytest.mark.parametrize("has_record", [True, False])
def test_another_cluster_or_node_is_refused(tmp_path, desk, host, has_record):
    host.install(desk.bundle())
    host.uninstall()
    if not has_record:
        (host.etc / "installed.json").unlink()
    refused(host, desk.bundle("vpn-1"), "vpn-2.*, and the bundle is for vpn-1 of vpn")
    refused(host, Desk(tmp_path / "other", "other").bundle(), "cluster vpn, and the bundle is for vpn-2 of other")
    refused(host, Desk(tmp_path / "namesake").bundle(), "no CA in common")


def test_the_refusal_of_a_second_init_says_how_to_start_over(tmp_path, desk, host):
    host.install(desk.bundle())
    leave_data(host.etc / "data/vpn-2", "vpn", "vpn-2")
    bundle = Desk(tmp_path / "again").bundle()
    old = (host.etc, host.machine.state_directory)
    refused(
        host, bundle, f"To start over.*`raftstore uninstall` on all its machines, and move {old[0]} and {old[1]} away"
    )
    host.uninstall()
    for directory in old:
        directory.rename(directory.with_suffix(".old"))
    host.install(bundle)
    assert list((host.etc / "data/vpn-2").iterdir()) == []


@pytest.mark.parametrize(("name", "cluster", "node_id"), [("vpn-2", "old", "vpn-2"), ("gone", "vpn", "gone")])
def test_foreign_data_is_refused(desk, host, name, cluster, node_id):
    leave_data(host.etc / "data" / name, cluster, node_id)
    refused(host, desk.bundle(), f"contains the data of {node_id} of the cluster {cluster}")


def test_a_new_installation_keeps_its_data_out_of_etc(desk, host):
    data = host.root / "var/lib/raftstore/vpn-2"
    host.install(desk.bundle())
    assert ClusterConfig.load(host.machine.config_path).node("vpn-2").data_dir.resolve() == data
    assert stat.S_IMODE(data.stat().st_mode) == 0o700
    assert f"\nRequiresMountsFor={data}\n" in host.unit().partition("[Service]")[0]


def test_existing_data_stays_where_it_is(desk, host):
    leave_data(host.etc / "data/vpn-2", "vpn", "vpn-2")
    host.install(desk.bundle())
    assert not (host.etc / "data").is_symlink() and not (host.root / "var").exists()
    assert f"\nRequiresMountsFor={host.etc}/data/vpn-2\n" in host.unit()


def test_data_that_outlived_etc_is_checked_and_reported(desk, host):
    data = host.root / "var/lib/raftstore/vpn-2"
    leave_data(data, "old", "vpn-2")
    refused(host, desk.bundle(), "contains the data of vpn-2 of the cluster old")
    leave_data(data, "vpn", "vpn-2")
    [note] = host.install(desk.bundle()).notes
    assert note.startswith(f"{data} contains data from an earlier installation")


def test_a_node_does_not_leave_its_data_behind(desk, host):
    host.install(desk.bundle())
    leave_data(host.etc / "data/vpn-2", "vpn", "vpn-2")
    desk.add('data_dir = "elsewhere"')
    refused(host, desk.bundle(), "Stop the node, move that directory")


@pytest.mark.parametrize(
    ("path", "why"),
    [
        ("etc/systemd/system/raftstore@.service", "differs from what `raftstore install` writes"),
        ("etc/systemd/system/raftstore@vpn-2.service", "differs from what `raftstore install` writes"),
        ("etc/systemd/system/multi-user.target.wants/raftstore@vpn-1.service", "has the service raftstore@vpn-1"),
        ("etc/raftstore/vpn-2.key", "nothing shows"),
        ("etc/raftstore/server.key", "differs from the bundle's key"),
        ("etc/raftstore/installed.json", "is damaged"),
        ("etc/raftstore/revoked/file", "is not a regular file"),
    ],
)
def test_foreign_files_are_not_overwritten(tmp_path, host, path, why):
    (host.root / path).parent.mkdir(parents=True, exist_ok=True)
    (host.root / path).write_text(new_key())
    refused(host, Desk(tmp_path / "gateways", wireguard=GATEWAYS).bundle(), why)


def test_a_bundle_cannot_overwrite_another_key_with_its_own(desk, host):
    host.install(desk.bundle())
    (host.etc / "operator.key").write_text("precious")
    desk.path.write_text(desk.path.read_text().replace('id = "vpn-2"', 'id = "vpn-2"\nkey = "operator.key"'))
    (desk.directory / "vpn-2.key").replace(desk.directory / "operator.key")
    refused(host, desk.bundle(), r"operator\.key exists")


def test_a_node_that_has_removed_itself_can_be_uninstalled(desk, host):
    host.install(desk.bundle())
    forget(Cluster(host.machine.config_path), "vpn-2")
    assert host.uninstall().node_id == "vpn-2" and not host.machine.unit_path.exists()


def test_a_node_that_was_set_up_by_hand_is_adopted(desk, host):
    host.etc.mkdir()
    for name in ("cluster.conf", "ca.pem", "vpn-2.pem", "vpn-2.key"):
        (host.etc / name).write_bytes((desk.directory / name).read_bytes())
    (host.etc / "vpn-2.key").chmod(0o644)
    host.machine.unit_path.write_text(deploy.text(deploy.UNIT))
    host.install(desk.bundle())
    assert stat.S_IMODE((host.etc / "vpn-2.key").stat().st_mode) == 0o600 and str(host.machine.python) in host.unit()


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('data_dir = "{root}/usr/lib"', "data_dir at .* add --allow-path {root}/usr/lib"),
        ('data_dir = "../cron.d"', 'without ".."'),
        ('key = "{root}/etc/shadow"', "node.key at .* outside /"),
        ('cert = "cluster.conf"', "Give each its own path"),
        ('cert = "data"', "Give each its own path"),
        ('[tls]\nca = "../ssl/ca.pem"', 'without ".."'),
        ('[audit]\narchive = "{root}/boot"', "audit.archive at .* outside /"),
        ('[audit]\ndir = "{root}/boot"', "audit.dir at .* outside /"),
        ('[[node]]\nid = "x"\npeer = "127.0.0.1:1"\n[audit]\ndir = "~"', "audit.dir at .* outside /"),
    ],
)
def test_foreign_paths_in_cluster_conf_change_nothing(desk, host, line, why):
    text = f'cluster = "vpn"\n[[node]]\nid = "vpn-2"\npeer = "127.0.0.1:2"\n{line.format(root=host.root)}\n'
    refused(host, with_files(desk.bundle(), {"cluster.conf": text.encode()}), why.format(root=host.root))


def test_a_bundle_with_wrong_keys_changes_nothing(desk, host):
    bundle = desk.bundle()
    other = desk.bundle("vpn-1").files
    with_ca_key = bundle.files["ca.pem"] + (desk.directory / "ca.key").read_bytes()
    for files, why in [
        ({"node.key": other["node.key"]}, "the bundle's node.key"),
        ({name: other[name] for name in ("node.key", "node.pem")}, "names raftstore://vpn/vpn-1"),
        ({"ca.pem": with_ca_key}, "contains unexpected data"),
        ({"server.key": f"{new_key()}\n".encode()}, "must not have"),
    ]:
        refused(host, with_files(bundle, files), why, BundleError)


def test_a_custom_data_directory_is_writable_in_the_sandbox(desk, host):
    desk.add(f'data_dir = "{host.root}/srv/100% vpn"')
    host.install(desk.bundle(), allowed=[host.root / "srv"])
    assert f'\nReadWritePaths="-{host.root}/srv/100%% vpn/vpn-2"\n' in host.unit()
    assert stat.S_IMODE((host.root / "srv/100% vpn/vpn-2").stat().st_mode) == 0o700
    assert host.install(desk.bundle()).steps == ()
    desk.add(f'[audit]\ndir = "{host.root}/home/audit"')
    refused(host, desk.bundle(), "cannot see .*/home", allowed=[host.root / "home"])


@pytest.mark.parametrize("place", ["home/me", "root", "tmp", "var/tmp"])
def test_programs_that_the_sandbox_hides_are_refused(desk, host, place):
    refused(host, desk.bundle(), "cannot see", options=RunOptions(f"{host.root}/{place}/hook", no_gate=True))
    host.machine.python.parent.mkdir(parents=True)
    host.machine.python.symlink_to(host.root / place / "python3")
    refused(host, desk.bundle(), "cannot see .* Install it elsewhere.* a Python from /opt or /usr")


def test_options_are_quoted_and_kept(desk, host):
    host.change(python=host.root / "opt/my 100%/python")
    options = RunOptions('/opt/a "$b"', (GatedPlace("tun0"), GatedPlace("eth0", 1194)), drain=True)
    host.install(desk.bundle(), options=options)
    host.install(desk.renew())
    assert f'ExecStart="{host.root}/opt/my 100%%/python" -I' in host.unit()
    assert ' json --hook "/opt/a \\"$$b\\"" --gate tun0 --gate eth0:1194/udp --drain\n' in host.unit()
    refused(host, desk.bundle(), "--gate needs --hook", ConfigError, options=replace(options, hook=None))
    refused(host, desk.bundle(), "add --no-gate", ConfigError, options=replace(options, gates=()))
    host.install(desk.bundle(), options=RunOptions())
    assert " json\n" in host.unit()


def test_an_edited_unit_is_kept(desk, host):
    host.install(desk.bundle())
    edited = host.unit() + "Alias=mine.service\n"
    host.machine.unit_path.write_text(edited)
    assert "was edited" in host.install(desk.renew()).notes[0]
    refused(host, desk.bundle(), "systemctl edit", options=RunOptions(drain=True))
    assert any("was edited" in note for note in host.uninstall().notes) and host.unit() == edited


def test_a_rerun_recovers_from_an_interruption_at_any_step(tmp_path):
    desk = Desk(tmp_path / "desk", wireguard=GATEWAYS)
    first = desk.bundle()
    desk.add("# news")
    (desk.directory / "server.key").write_text(new_key())
    (desk.directory / "revoked").write_text("alice\n")
    second = desk.renew()
    whole = Host(tmp_path / "whole")
    count = sum(len(whole.install(bundle).steps) for bundle in (first, second))
    expected = whole.contents()
    for stop_at in range(count):
        shutil.rmtree(whole.root)  # The unit names paths under the root, so all hosts need the same one.
        host = Host(whole.root)
        numbers = itertools.count()

        def interrupt(text, numbers=numbers, stop_at=stop_at):
            if next(numbers) == stop_at:
                raise KeyboardInterrupt

        for bundle in (first, second):
            try:
                host.install(bundle, progress=interrupt)
            except KeyboardInterrupt:
                host.install(bundle)
        assert host.contents() == expected


def test_uninstall_keeps_the_data_and_install_brings_the_node_back(desk, host):
    assert host.uninstall().node_id is None
    host.install(desk.bundle())
    leave_data(host.etc / "data/vpn-2", "vpn", "vpn-2")
    contents = host.contents()
    before = host.everything()
    planned = host.uninstall(dry_run=True).steps
    assert host.everything() == before
    removed = host.uninstall()
    assert removed.steps == planned and f"The data stays in {host.root}/var/lib/raftstore/vpn-2." in removed.notes[0]
    assert not host.machine.unit_path.exists()
    before = host.everything()
    assert host.uninstall().steps == () and host.everything() == before
    host.install(desk.bundle())
    assert host.contents() == contents


def test_a_node_that_runs_outside_its_service_is_left_alone(desk, host):
    host.install(desk.bundle())
    leave_data(host.etc / "data/vpn-2", "vpn", "vpn-2")
    with (host.etc / "data/vpn-2/lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        refused(host, desk.bundle(), "is running outside its service", start=True)
        with pytest.raises(InstallError, match="is running outside its service"):
            host.uninstall()


def test_the_commands_read_standard_input_and_say_what_they_do(desk, host, monkeypatch):
    for module in (installing, uninstalling):
        monkeypatch.setattr(module, "Machine", lambda: host.machine)
    typed = partial(CliRunner().invoke, main, input=pack(desk.bundle()), catch_exceptions=False)
    assert f"would write {host.etc}/vpn-2.key" in typed("install - --dry-run").stdout
    assert "vpn-2 of the cluster vpn is installed.\n" in typed("install - --no-start --drain").stdout
    assert "is already installed" in typed("install - --no-start").stdout and "--drain" in host.unit()
    assert typed("install - --no-start --no-options").exit_code == 0 and " json\n" in host.unit()
    assert "vpn-2 is uninstalled.\n" in typed("uninstall").stdout
    result = typed(f"install {desk.path}")
    assert result.exit_code == 1 and "this is a cluster.conf, not a raftstore bundle" in result.stderr
