"""When a gateway takes its conntrack table for full, or nearly. The sysctls and the clock are fakes."""

from types import SimpleNamespace

import pytest

from raftstore.protocol.gateway_names import CONNTRACK_FULL
from raftstore.system import conntrack
from raftstore.wireguard import conntrack_watch
from raftstore.wireguard.conntrack_watch import FULL_FOR_S, ConntrackWatch
from raftstore.wireguard.probe.notice import read_notice


@pytest.fixture
def read(tmp_path, monkeypatch):
    """A function that returns whether the table counts as full, and the warnings, after one reading."""
    monkeypatch.setattr(conntrack, "SYSCTLS", tmp_path)
    watch = ConntrackWatch(lambda: True)

    def read(entries, limit=100, at_s=0.0):
        monkeypatch.setattr(conntrack_watch, "time", SimpleNamespace(monotonic=lambda: at_s))
        if entries is not None:
            (tmp_path / "nf_conntrack_count").write_text(f"{entries}\n")
            (tmp_path / "nf_conntrack_max").write_text(f"{limit}\n")
        return watch.is_full_now(), watch.warnings()

    return read


@pytest.mark.parametrize(("entries", "limit"), [(None, None), (500, 0), ("", 100), (79, 100)])
def test_a_missing_or_unlimited_or_roomy_table_is_no_cause_for_a_warning(read, entries, limit):
    assert read(entries, limit) == (False, [])


def test_the_warning_does_not_flap_near_its_threshold(read):
    is_full, [warning] = read(80)
    assert not is_full and "nf_conntrack_max=200" in warning
    assert [read(entries) for entries in (79, 94, 70)] == [(False, [warning])] * 3
    assert [read(entries) for entries in (69, 79)] == [(False, [])] * 2


@pytest.mark.parametrize("entries", [80, 100])
def test_the_warning_advises_only_a_higher_limit(read, entries):
    """This may be the last gateway, or a standby. Only `status` knows whether a move or a stop would help."""
    _, [warning] = read(entries)
    assert warning.endswith(conntrack.how_to_raise(100))


def test_a_table_counts_as_full_for_a_while_after_the_limit_is_raised(read):
    full = read(95)
    assert full[0] and read(95, limit=200, at_s=FULL_FOR_S - 1) == full
    assert read(95, limit=200, at_s=FULL_FOR_S) == (False, [])


def test_the_report_of_a_full_table_is_no_probe_notice():
    assert read_notice(CONNTRACK_FULL) is None
