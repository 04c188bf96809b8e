"""The changelog excuses a loss only if its newest section names that very loss, with a step."""

import pytest

from tests.released.changelog import unannounced

MEMBER = ("python", "raftstore.Node", "mapping")
STATUS = ("output", "raftstore status", "as `status`, when one node of three is dead")
# Each loss, and a first cell that announces it.
CELLS = {
    MEMBER: "`mapping()` of `Node` and `Client`",
    ("python", "raftstore.Node"): "`raftstore.Node`",
    ("python", "raftstore.Node", "argument insecure", "has the default False"): "`insecure` of `Node`",
    ("python", "raftstore.Node", "start", "demands", "wait_ms"): "`wait_ms` in `start` of `Node`",
    ("command", "raftstore", "status"): "`raftstore status`",
    ("command", "raftstore", "session", "list", "--limit"): "`--limit` of `session list`",
    ("command", "raftstore", "route", "--map", "may be json"): "`json` as the `--map` of `route`",
    ("command", "raftstore", "route", "demands", "--node"): "`route` without `--node`",
    (*STATUS, "nodes", "mapping"): "`mapping` in the `nodes` of `status`",
    (*STATUS, "exits with 6"): "the exit status `6` of `status`",
    ("output", "raftstore config check", "as `config check`", "digest"): "`digest` of `config check`",
    ("output", "raftstore config show", "as `config show`", "digest"): "`digest` of `config show`",
    ("route", "GET /v1/status"): "`GET /v1/status`",
    ("route", "POST /v1/failover", "takes owner"): "`owner` in `/v1/failover`",
    ("answer", "sticky: GET /v1/status", "mapping"): "`mapping` in `/v1/status`",
    ("answer", "create again", "has the reason SESSION_EXISTS"): "`SESSION_EXISTS` from `create`",
    ("cluster.conf", "audit.files_max", "has the default 10"): "`audit.files_max`",
    ("cluster.conf", "strategy", 'may be "sticky"'): "`sticky` as the `strategy`",
    ("metric", "raftstore_term"): "`raftstore_term`",
}


def table(*rows, heading="Removed"):
    return f"\n### {heading}\n\n| what | instead |\n|---|---|\n" + "".join(f"| {row} |\n" for row in rows)


def changelog(newest, previous=""):
    return f"# Changes\n\n## 2.0.0\n{newest}\n## 1.0.0\n{previous}"


@pytest.mark.parametrize("heading", ["Removed", "Upgrade steps"])
@pytest.mark.parametrize("loss", CELLS, ids=" ".join)
def test_a_row_excuses_only_the_loss_that_it_names(loss, heading):
    text = changelog(table(f"{CELLS[loss]} | Do without it.", heading=heading))
    assert unannounced(CELLS, text) == CELLS.keys() - {loss}


ROW = f"{CELLS[MEMBER]} | Call `cluster_map()`."
NO_ANNOUNCEMENTS = {
    "an empty section": changelog(""),
    "an older section": changelog("", previous=table(ROW)),
    "another heading": changelog(table(ROW, heading="Added")),
    "no step": changelog(table(f"{CELLS[MEMBER]} | ")),
    "a dash as the step": changelog(table(f"{CELLS[MEMBER]} | -")),
    "no table": changelog(f"\n### Removed\n\n- {CELLS[MEMBER]} is gone.\n"),
    "plain words": changelog(table("the mapping of a Node | Do without it.")),
    "a longer name": changelog(table("`change_mapping` and `mapping show` of `Node` | Do without it.")),
    "another whole": changelog(table("`mapping` of `Client` | Do without it.")),
    "two rows": changelog(table("`mapping` of `Client` | Do without it.", "`ports` of `Node` | Do without it.")),
    "named as a replacement": changelog(table(f"`weights` | Call {CELLS[MEMBER]}.")),
}


@pytest.mark.parametrize("case", NO_ANNOUNCEMENTS)
def test_a_mere_mention_excuses_nothing(case):
    assert unannounced({MEMBER}, changelog(table(ROW))) == set()
    assert unannounced({MEMBER}, NO_ANNOUNCEMENTS[case]) == {MEMBER}
