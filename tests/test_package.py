"""The wheel alone contains every file that raftstore needs."""

import json
import os
import stat
import subprocess
import sys
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftstore import deploy
from raftstore.cli.main import main
from tests.support.sources import ROOT, package_files

# Released documents tell people to copy these paths from a checkout.
LINKS = {
    "cluster.conf.example": "cluster.conf.example",
    "examples/announce-route": "announce-route",
    **{f"deploy/{name}": name for name in (deploy.UNIT, "alerts.yml", "conntrackd.conf", "conntrackd-override.conf")},
    **{f"examples/{name}": name for name in deploy.FILES if name.startswith("openvpn/")},
}
EXAMPLES = ROOT / "examples"
PROGRAMS = {
    str(path.relative_to(EXAMPLES)): path
    for pattern in ("first_steps.py", "tcp_server.py", "web_worker.py", "recipes/*.py")
    for path in EXAMPLES.glob(pattern)
}


def test_example_lists_and_prints_every_file():
    folder = Path("raftstore/deploy")
    files = [path.relative_to(folder) for path in package_files() if path.is_relative_to(folder)]
    names = [str(path) for path in files if path.suffix != ".py"]
    sources = {name: ROOT / folder / name for name in names} | PROGRAMS
    listed = CliRunner().invoke(main, ["example"]).stdout
    assert sorted(line.split()[0] for line in listed.splitlines()) == sorted(sources)
    for name, source in sources.items():
        assert CliRunner().invoke(main, ["example", name]).stdout_bytes == source.read_bytes()


def test_example_prints_every_file_without_its_folder():
    for line in CliRunner().invoke(main, ["example"]).stdout.splitlines():
        name = line.split()[0]
        short, full = (CliRunner().invoke(main, ["example", one]) for one in (Path(name).name, name))
        assert short.stdout == full.stdout != ""


@pytest.mark.parametrize("name", ["alerts", "__init__.py", "../codec.py"])
def test_example_lists_the_available_names_for_an_unknown_one(name):
    result = CliRunner().invoke(main, ["example", name])
    assert (result.exit_code, result.stdout) == (2, "")
    assert "alerts.yml" in result.stderr


def test_the_released_paths_lead_to_the_files_of_the_package():
    for link, name in LINKS.items():
        assert (ROOT / link).samefile(ROOT / "raftstore" / "deploy" / name)


def build(target, source, folder):
    """Return the one file that the build backend produces. It needs no network."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HATCH_")}
    command = [sys.executable, "-m", "hatchling", "build", "--target", target, "--directory", str(folder / target)]
    subprocess.run(command, cwd=source, env=environment, check=True)
    [built] = (folder / target).iterdir()
    return built


@pytest.mark.real_clock
def test_the_wheel_from_the_source_archive_has_every_file(tmp_path):
    if find_spec("hatchling") is None:
        pytest.skip("not installed: hatchling (in the extra `test`)")
    subprocess.run(["tar", "-xf", build("sdist", ROOT, tmp_path), "-C", tmp_path], check=True)
    [unpacked] = tmp_path.glob("raftstore-*")
    for link, name in LINKS.items():
        assert (unpacked / link).read_text() == deploy.text(name)
    with zipfile.ZipFile(build("wheel", unpacked, tmp_path)) as wheel:
        assert set(map(str, package_files())) - set(wheel.namelist()) == set()
        mode = wheel.getinfo("raftstore/deploy/announce-route").external_attr >> 16
        wheel.extractall(tmp_path / "installed")
    assert mode & stat.S_IXUSR, "The laboratory runs this program where it is installed."
    code = (
        "import json; from raftstore import deploy; print(json.dumps({n: str(deploy.path(n)) for n in deploy.FILES}))"
    )
    paths = json.loads(subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path / "installed"))
    for name, source in PROGRAMS.items():
        assert Path(paths[name]).is_relative_to(tmp_path / "installed")
        assert Path(paths[name]).read_bytes() == source.read_bytes()
    users_test = ["-m", "pytest", "-p", "raftstore.testing.virtual_clock", paths["recipes/test_my_server.py"]]
    subprocess.run([sys.executable, *users_test, "--strict-markers"], cwd=tmp_path / "installed", check=True)
