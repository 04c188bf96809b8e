"""Turns the figures of the trial `gateways` into a human-readable table, and into findings.

Findings exist for specific client counts. The table shows all that were measured.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rich.table import Table

from jepsen_like.bench.trials.base import Figure

FEW = 250
SOME = 1_000
MANY = 10_000
MOST = 16_000  # The table has room for few more.
MIB = 1 << 20

Row = Mapping[str, Any]  # the figures of one mode with one number of clients

# For each figure: its label, divisor and format.
_LINES = {
    "import_s": ("from `wireguard import` until all peers are installed, s", 1, ".2f"),
    "import_command_s": ("  until the command exits, s", 1, ".2f"),
    "list_s": ("`wireguard list`, s", 1, ".2f"),
    "list_json_s": ("`wireguard list -o json`, s", 1, ".2f"),
    "add_s": ("`wireguard add`, s", 1, ".2f"),
    "change_ms": ("one change of the table through the API, ms", 1, ".1f"),
    "core_percent": ("at rest: the node and its child programs, % of a core", 1, ".1f"),
    "wireguard_go_core_percent": ("  wireguard-go, % of a core", 1, ".1f"),
    "written_bytes_per_second": ("  written to disk, bytes/s", 1, ",.0f"),
    "resident_bytes": ("memory of the node, MiB", MIB, ".0f"),
    "empty_resident_bytes": ("  before the import, MiB", MIB, ".0f"),
    "wireguard_go_resident_bytes": ("  of wireguard-go, MiB", MIB, ".0f"),
    "active_served_s": ("from a power-off until the active clients are served, s", 1, ".2f"),
    "all_handshakes_s": ("  until all have a handshake, s", 1, ".2f"),
    "moved": ("  clients that moved", 1, ",.0f"),
    "active": ("  active ones among them", 1, ",.0f"),
    "initiations": ("  handshake initiations", 1, ",.0f"),
    "cookie_replies": ("  cookie replies", 1, ",.0f"),
    "takeover_cpu_s": ("  CPU time of both surviving nodes and their child programs, s", 1, ".1f"),
    "takeover_wireguard_go_cpu_s": ("  of their wireguard-go, s", 1, ".1f"),
    "takeover_clients_cpu_s": ("  of the clients, s", 1, ".1f"),
}


def findings(rows: Sequence[Row], probes: Row | None = None) -> list[Figure]:
    """Return each finding whose figures were measured."""
    found: list[Figure] = []
    ours = [row for row in rows if "installation" not in row]
    for mode in dict.fromkeys(row["mode"] for row in ours):
        found += _of_mode(mode, {row["clients"]: row for row in ours if row["mode"] == mode})
    if probes is not None:
        what = f"{probes['mode']}: share of a core for probes"
        found.append(Figure(what, probes["cost_percent"], "%"))
    none = Figure("gateways with many clients", None, "", note=f"needs --clients {FEW},{SOME},{MANY}")
    return found or [none]


def _of_mode(mode: str, rows: Mapping[int, Row]) -> Iterator[Figure]:
    def figure(count: int, name: str) -> float | None:
        return rows.get(count, {}).get(name)

    def growth(name: str, fewer: int = SOME, more: int = MANY) -> float | None:
        before, after = figure(fewer, name), figure(more, name)
        return after / before if before and after else None

    written = figure(MANY, "written_bytes_per_second")
    candidates = [
        (MANY, "imported and served", figure(MANY, "import_s"), "s"),
        (MANY, f"the same to the time of {SOME:,}", growth("import_s"), "times"),
        (MANY, "`wireguard list`", figure(MANY, "list_s"), "s"),
        (MANY, "`wireguard list -o json`", figure(MANY, "list_json_s"), "s"),
        *((count, "share of a core at rest", figure(count, "core_percent"), "%") for count in (FEW, MANY)),
        (MANY, "written at rest", written and written * 86_400 / 1e9, "GB a day"),
        (MANY, "active ones served after a power-off", figure(MANY, "active_served_s"), "s"),
        (MANY, "all have a handshake", figure(MANY, "all_handshakes_s"), "s"),
        (MANY, f"memory to that with {SOME:,}", growth("resident_bytes"), "times"),
        *(
            (MOST, f"{what} to that with {MANY:,}", growth(name, MANY, MOST), "times")
            for what, name in (("time until all have a handshake", "all_handshakes_s"), ("memory", "resident_bytes"))
        ),
    ]
    for count, what, measured, unit in candidates:
        if measured is not None:
            yield Figure(f"{mode}, {count:,} clients: {what}", measured, unit)


def tables(figures: Mapping[str, Any]) -> list[Table]:
    """Return the human-readable tables. There are none if the trial has not run."""
    found = [_clients(figures["rows"], figures["wireguard"])] if figures.get("rows") else []
    return [*found, _gate(figures["gate"])] if "gate" in figures else found


def _clients(rows: Sequence[Row], wireguard: str) -> Table:
    table = Table("mode and clients", title=f"three gateways with {wireguard}", title_justify="left")
    table.caption = "CPU, disk and memory are those of the gateway that uses the most."
    for row in rows:
        heading = [row.get("installation", ""), row["mode"], f"{row['clients']:,}"]
        table.add_column("\n".join(heading).strip(), justify="right", no_wrap=True)
    for name, (what, unit, form) in _LINES.items():
        values = [row.get(name) for row in rows]
        if any(value is not None for value in values):
            table.add_row(what, *("?" if value is None else format(value / unit, form) for value in values))
    return table


def _gate(gate: Mapping[str, float]) -> Table:
    table = Table("CPU time of sending one datagram", title="the cost of the gate", title_justify="left")
    table.add_column("ns", justify="right")
    table.add_row("without a gate", f"{gate['ungated_ns']:,.0f}")
    table.add_row("what the filter of the tunnel adds", f"{gate['tunnel_ns']:,.0f}")
    table.add_row("what the filter of the port adds", f"{gate['port_ns']:,.0f}")
    return table
