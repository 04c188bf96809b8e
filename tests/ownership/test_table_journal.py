"""The shared table's journal lists everything that differs between two versions, or reports that it cannot."""

from random import Random

from raftstore.ownership import table_journal
from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport, entries_without_gate
from raftstore.ownership.table_journal import TableJournal
from raftstore.protocol import ops


def test_the_journal_and_the_reports_without_a_gate_follow_random_changes(driver, monkeypatch):
    monkeypatch.setattr(table_journal, "JOURNAL_CHANGES_MAX", 5)
    machine = driver.machine
    machine.table_journal = TableJournal()
    rng = Random(1)
    tables = [machine.table]
    values = (None, GatewayReport().encode(), GatewayReport(has_gate=False).encode())
    for version in range(60):
        changes = [(name, rng.choice(values)) for name in rng.sample([*"uvwxyz", GATEWAYS + "b"], 2)]
        assert driver.do("a", ops.change_table, version, changes)[0] == "OK"
        tables.append(machine.table)
        assert machine.ungated.of(machine.table) == entries_without_gate(machine.table)
        for former in tables[-8:]:
            later = rng.choice(tables[former.version :])
            names = machine.table_journal.between(former.version, later.version)
            assert (names is None) == (former.version < machine.table.version - 5)
            different = {name for name, _ in former.entries.items() ^ later.entries.items()}
            assert names is None or different <= set(names)


def test_the_journal_does_not_cover_changes_that_a_snapshot_has_replaced():
    journal = TableJournal()
    assert journal.between(6, 7) is None
    journal.note(1, ["old"])
    journal.note(8, ["new"])
    assert (journal.between(6, 8), journal.between(7, 8), journal.between(7, 9)) == (None, ["new"], None)
