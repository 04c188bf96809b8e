"""The table that `raftstore wireguard list` prints. A pipe gets all columns, and a terminal those that fit."""

import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from rich.table import Table

from raftstore.cli.output import GAP, PIPED_WIDTH, Widths, full_widths, long_table, shown
from raftstore.manage.wireguard.listing import WireguardClient
from raftstore.system.durations import format_duration
from raftstore.system.times import format_time
from raftstore.system.wording import byte_size
from raftstore.wireguard.clients.entry import printable

LABEL_WIDTH_MIN = 16  # Rather than lose a column, a terminal folds a longer label.
DROPPING_CLIENTS_SHOWN_MAX = 5  # A terminal names this many clients whose packets were refused, the latest first.
# The columns that a narrow terminal loses, in this order. A name is never folded, because people copy it into commands.
DISPENSABLE = (
    ("EPOCH",),
    ("LAST MOVE",),
    ("ENDPOINT",),
    ("RECEIVED", "SENT"),
    ("GATEWAY",),
    ("EXPIRES",),
    ("ALLOW",),
    ("LABEL",),
    ("ADDRESS",),
)
_DROP_CAUSES = {
    "access_list": "its access list does not allow",
    "networks": "`networks` does not allow",
    "metadata": "is a cloud's metadata service",
}


def client_table(found: Sequence[WireguardClient], width: int) -> list[Table | str]:
    """Return the table for a line of `width` characters, and the notes below it."""
    cells = {heading: [shown(cell(each)) for each in found] for heading, cell in _COLUMNS.items()}
    if not any(each.expires_at for each in found):
        del cells["EXPIRES"]
    if not any(each.allow for each in found):
        del cells["ALLOW"]
    if width < PIPED_WIDTH or not any(each.last_dropped for each in found):
        del cells["DROPPED"]
    if width >= PIPED_WIDTH:
        return long_table(cells, full_widths(cells))
    for heading in cells.keys() & {"ADDRESS", "ALLOW"}:
        cells[heading] = [text.replace(" ", "\n") for text in cells[heading]]
    cells["LAST MOVE"] = [shown(_last_move(each)) for each in found]
    if "EXPIRES" in cells:
        cells["EXPIRES"] = [shown(_until(each.expires_at)) for each in found]
    if not any(each.label for each in found):
        del cells["LABEL"]
    remarks = [f"{each.client} {_problem(each)}" for each in found if each.problem]
    remarks += (line for remark in _about_drops(found) for line in textwrap.wrap(remark, width, break_on_hyphens=False))
    widths = full_widths(cells)
    if left_out := _leave_out(widths, width):
        remarks += textwrap.wrap(f"With `| less -S` you also see {', '.join(left_out)}.", width)
    if "LABEL" in widths:
        widths["LABEL"] = min(widths["LABEL"], LABEL_WIDTH_MIN + width - _needed(widths))
    return [*long_table({heading: cells[heading] for heading in widths}, widths), *remarks]


def _leave_out(widths: Widths, width: int) -> list[str]:
    """Remove columns until the others fit, and return their headings."""
    left_out: list[str] = []
    for headings in DISPENSABLE:
        if _needed(widths) > width:
            left_out += [heading for heading in headings if widths.pop(heading, None)]
    return left_out


def _needed(widths: Widths) -> int:
    least = (min(full, LABEL_WIDTH_MIN) if heading == "LABEL" else full for heading, full in widths.items())
    return sum(least) + GAP * (len(widths) - 1)


def _problem(found: WireguardClient) -> str | None:
    return found.problem and f"cannot be served: {printable(found.problem)}"


def _about_drops(found: Sequence[WireguardClient]) -> Iterator[str]:
    moments = [(last["at"], each) for each in found if (last := each.last_dropped)]
    moments.sort(key=lambda moment: -moment[0])
    for _, each in moments[:DROPPING_CLIENTS_SHOWN_MAX]:
        yield f"Dropped from {each.client}: {_dropped(each)}."
    if more := moments[DROPPING_CLIENTS_SHOWN_MAX:]:
        yield f"With `| less -S` you see what was dropped from {len(more)} more."


def _dropped(found: WireguardClient) -> str | None:
    if (last := found.last_dropped) is None:
        return None
    packets = "1 packet" if found.dropped_packets == 1 else f"{found.dropped_packets:,} packets, the last"
    cause = _DROP_CAUSES.get(last["cause"], "the gateway does not allow")  # A later release may know more causes.
    return f"{packets} {_ago(last['at'])} to {printable(last['destination'])}, which {cause}"


def _last_move(found: WireguardClient) -> str | None:
    move = _ago(found.arrived_at)
    return f"{move}, answered within {found.silent_s + 1} s" if move and found.silent_s is not None else move


def _ago(moment_s: int | None) -> str | None:
    if not moment_s:
        return None
    seconds = max(0, int(time.time() - moment_s))  # Gateways report whole seconds only.
    return f"{_span(seconds)} ago"


def _until(moment_s: int | None) -> str | None:
    if moment_s is None or moment_s <= time.time():
        return _ago(moment_s)
    return f"in {_span(int(moment_s - time.time()))}"


def _span(seconds: int) -> str:
    return format_duration(seconds * 1000) if seconds >= 10 else f"{seconds} s"


_COLUMNS: Mapping[str, Callable[[WireguardClient], object]] = {
    "CLIENT": lambda found: found.client,
    "ADDRESS": lambda found: " ".join((*found.addresses, *found.networks)),
    "GATEWAY": lambda found: found.gateway,
    "EPOCH": lambda found: found.epoch,
    "ENDPOINT": lambda found: found.endpoint,
    "LAST HANDSHAKE": lambda found: _ago(found.last_handshake),
    "LAST MOVE": lambda found: _problem(found) or _last_move(found),
    "STATE": lambda found: found.state,
    "RECEIVED": lambda found: byte_size(found.received_bytes),
    "SENT": lambda found: byte_size(found.sent_bytes),
    "EXPIRES": lambda found: found.expires_at and format_time(found.expires_at * 1000),
    "ALLOW": lambda found: printable(" ".join(map(str, found.allow))) or "all",
    "DROPPED": _dropped,
    "LABEL": lambda found: found.label and printable(found.label),
}
