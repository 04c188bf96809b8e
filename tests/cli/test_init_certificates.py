"""The way from a hand-written cluster.conf to a cluster: `init --certificates`, and the refusals that lead there."""

import re
import shutil
import stat
import subprocess
import sys
from contextlib import ExitStack

import pytest

from raftstore import deploy
from raftstore.config import ClusterConfig
from raftstore.manage import new_cluster
from raftstore.manage.bundles.file_format import SERVER_KEY, read_bundle
from raftstore.service.boot import check_certificates
from raftstore.storage.store import Store
from raftstore.system.disk import OsDisk
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until
from raftstore.transport.tls import TlsFiles, check_files
from raftstore.wireguard.clients.keys import new_key
from tests.support.effort import SMALL_LOG
from tests.support.fake_cluster import cli

EXAMPLE = deploy.text("cluster.conf.example")
ON_LOOPBACK = re.sub(r'"10\.0\.0\.(\d):7400"', r'"127.0.0.1:740\1"', EXAMPLE)
GATEWAYS = EXAMPLE + '[wireguard]\naddress = "10.0.0.10"\nclients = ["10.8.0.0/24"]\nkey = "wg/server.key"\n'


@pytest.fixture
def conf(tmp_path):
    path = tmp_path / "cluster.conf"
    path.write_text(ON_LOOPBACK)
    return path


def init(place, *options):
    return cli("init", "--certificates", str(place), *options)


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def assert_has_certificates(conf):
    config = ClusterConfig.load(conf)
    for node in config.nodes:
        check_files(TlsFiles(config.ca_path, node.cert, node.key), config.cluster, node.id)
        assert stat.S_IMODE(node.key.stat().st_mode) == 0o600
    assert (config.tls_dir / "operator.pem").exists()


def store_a_log(conf):
    directory = str(ClusterConfig.load(conf).node("vpn-2").data_dir)
    Store.open(OsDisk(), directory, cluster="vpn", node_id="vpn-2", strategy="shared", limits=SMALL_LOG)[0].close()


@pytest.mark.real_clock
async def test_the_example_becomes_a_cluster_after_a_failed_start(conf):
    ports = iter(free_ports(3))
    conf.write_text(re.sub(r"127\.0\.0\.1:740\d", lambda _: f"127.0.0.1:{next(ports)}", ON_LOOPBACK))
    raftstore = [sys.executable, "-m", "raftstore"]

    def typed(*words):
        return subprocess.run([*raftstore, *words], cwd=conf.parent, capture_output=True, text=True, check=False)

    def start(stack, node_id):
        node = stack.enter_context(subprocess.Popen([*raftstore, "run", "--node", node_id], cwd=conf.parent))
        stack.callback(node.terminate)

    [advice] = re.findall(r"`raftstore (.*?)`", typed("run", "--node", "vpn-1").stderr)
    assert "bootstraps itself" in typed(*advice.split()).stdout
    with ExitStack() as stack:
        for number in (1, 2, 3):
            start(stack, f"vpn-{number}")
        await until(lambda: typed("status").returncode == 0, "the cluster is healthy")
        assert typed("session", "create", "alice", "--node", "vpn-1").returncode == 0


@pytest.mark.parametrize("host", ["127.0.0.1", "10.0.0.1,10.0.0.2,10.0.0.3", "10.0.0.1"])
def test_the_result_is_that_of_a_plain_init(tmp_path, host):
    directory = tmp_path / "cluster"
    plain = cli("init", str(directory), "--host", host)
    before = files_in(directory)
    shutil.rmtree(directory)
    directory.mkdir()
    (directory / "cluster.conf").write_bytes(before[directory / "cluster.conf"])
    result = init(directory)
    assert (result.exit_code, result.stdout.splitlines()[2:]) == (0, plain.stdout.splitlines()[2:])
    assert files_in(directory).keys() == before.keys()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_file_stays_as_its_editor_saved_it(conf, encoding):
    saved = EXAMPLE.replace("\n", "\r\n").encode(encoding)
    conf.write_bytes(saved)
    assert init(conf.parent).exit_code == 0
    assert conf.read_bytes() == saved
    assert_has_certificates(conf)


def test_the_file_may_have_another_name(conf):
    renamed = conf.rename(conf.with_name("staging.toml"))
    assert f"raftstore run --config {renamed} --node vpn-1" in init(renamed).stdout
    assert_has_certificates(renamed)


@pytest.mark.parametrize("text", [EXAMPLE, ON_LOOPBACK], ids=["bundles", "loopback"])
def test_certificates_go_where_the_file_says(conf, text):
    text = text.replace('ca = "ca.pem"', 'ca = "pki/root/ca.crt"').replace('dir = "."', f'dir = "{conf.parent}/a b/c"')
    conf.write_text(text + 'cert = "own/both.pem"\nkey = "own/both.pem"\n')
    assert init(conf.parent).exit_code == 0
    assert_has_certificates(conf)
    assert (conf.parent / "pki/root/ca.key").exists()
    assert not list(conf.parent.glob("*.pem"))


def test_nodes_may_not_share_a_certificate_file(conf):
    conf.write_text(ON_LOOPBACK + 'cert = "pki/../vpn-1.pem"\n')
    result = init(conf.parent)
    assert (result.exit_code, list(conf.parent.iterdir())) == (2, [conf])
    assert "vpn-1 and vpn-3 would both use" in result.stderr


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('ca = "ca.pem"', 'ca = "."', "is a directory"),
        ('ca = "ca.pem"', 'ca = "/"', "is a directory"),
        ('dir = "."', 'dir = "cluster.conf/pki"', "cluster.conf is not a directory"),
        ('id = "vpn-3"', 'id = "operator"\ncert = "a.pem"\nkey = "a.key"', "Give that node another id"),
    ],
)
def test_unusable_paths_are_refused(conf, old, new, problem):
    conf.write_text(ON_LOOPBACK.replace(old, new))
    result = init(conf.parent)
    assert (result.exit_code, list(conf.parent.iterdir())) == (2, [conf])
    assert problem in result.stderr


def test_the_next_steps_say_which_machine_bootstraps_over_its_unix_socket(conf):
    conf.write_text(EXAMPLE)
    assert "run this as root on the machine of vpn-1, only once:\n  raftstore bootstrap\n" in init(conf.parent).stdout


def test_gateways_get_a_key_if_they_have_none(conf):
    conf.write_text(GATEWAYS)
    assert "the gateways have a new key" in init(conf.parent).stderr
    assert read_bundle(conf.with_name("vpn-1.bundle")).files[SERVER_KEY] == (conf.parent / "wg/server.key").read_bytes()


def test_gateways_keep_their_key(conf):
    conf.write_text(GATEWAYS.replace("wg/server.key", "server.key"))
    key = f"{new_key()}\n".encode()
    conf.with_name("server.key").write_bytes(key)
    assert init(conf.parent).exit_code == 0
    assert read_bundle(conf.with_name("vpn-1.bundle")).files[SERVER_KEY] == key


@pytest.mark.parametrize(
    "name", ["ca.pem", "ca.key", "pki/vpn-3.key", "pki/operator.pem", "alice.pem", "vpn-1.bundle", "revoked"]
)
def test_any_certificate_is_a_reason_to_refuse(conf, name):
    conf.write_text(ON_LOOPBACK.replace('dir = "."', 'dir = "pki"'))
    (conf.parent / "pki").mkdir()
    (conf.parent / name).write_text("precious")
    before = files_in(conf.parent)
    result = init(conf.parent)
    assert (result.exit_code, files_in(conf.parent)) == (1, before)
    assert f"{name} already exists" in result.stderr
    assert "copy its certificates" in result.stderr


def test_a_stored_log_is_a_reason_to_refuse(conf):
    store_a_log(conf)
    before = files_in(conf.parent)
    result = init(conf.parent)
    assert (result.exit_code, files_in(conf.parent)) == (1, before)
    assert "vpn-2 contains a node's log" in result.stderr


def test_a_new_file_system_is_no_reason_to_refuse(conf):
    (conf.parent / "data/vpn-1/lost+found").mkdir(parents=True)
    assert "raftstore bootstrap" in init(conf.parent).stdout


def test_an_interruption_leaves_only_the_users_files(conf, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    conf.write_text(GATEWAYS)
    monkeypatch.setattr(new_cluster, "write_bundle", interrupt)
    assert init(conf.parent).exit_code != 0
    assert list(files_in(conf.parent)) == [conf]


@pytest.mark.parametrize("options", [["--nodes", "3"], ["--host", "a"], ["--wireguard"], ["--strategy", "sticky"]])
def test_other_options_are_refused(conf, options):
    result = init(conf.parent, *options)
    assert (result.exit_code, list(conf.parent.iterdir())) == (2, [conf])
    assert f"Omit {options[0]}." in result.stderr


@pytest.mark.parametrize("place", [".", "missing"])
def test_the_file_must_exist(tmp_path, place):
    result = init(tmp_path / place)
    assert (result.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert "needs an existing cluster.conf" in result.stderr


def test_a_plain_init_names_the_option(conf):
    result = cli("init", str(conf.parent))
    assert result.exit_code == 1
    assert f"`raftstore init --certificates {conf.parent}`. If the cluster already exists, copy" in result.stderr


@pytest.mark.real_clock
def test_run_without_certificates_creates_nothing(conf):
    result = cli("run", "-c", str(conf), "--node", "vpn-1")
    assert (result.exit_code, list(conf.parent.iterdir())) == (1, [conf])
    assert "ca.pem: no such file. If the cluster already exists, copy" in result.stderr


@pytest.mark.real_clock
@pytest.mark.parametrize("endings", [[".pem", ".key"], [".key"]], ids=["another node's", "mismatched"])
def test_run_with_a_wrong_certificate_creates_no_data_directory(conf, endings):
    init(conf.parent)
    shutil.rmtree(conf.parent / "data")
    for ending in endings:
        shutil.copy(conf.with_name("vpn-2" + ending), conf.with_name("vpn-1" + ending))
    before = files_in(conf.parent)
    assert cli("run", "-c", str(conf), "--node", "vpn-1").exit_code == 1
    assert files_in(conf.parent) == before
    assert not (conf.parent / "data").exists()


def test_the_early_check_leaves_the_warnings_to_the_node(conf, caplog):
    init(conf.parent)
    shutil.rmtree(conf.parent / "data")
    conf.with_name("vpn-1.key").chmod(0o644)
    config = ClusterConfig.load(conf)
    check_certificates(config, config.node("vpn-1"))
    assert not caplog.records
