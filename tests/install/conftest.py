import pytest

from tests.install.scratch_machine import Desk, Host


@pytest.fixture
def desk(tmp_path):
    return Desk(tmp_path / "desk")


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path / "root")
