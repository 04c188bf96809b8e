"""The main page of a run: its verdict, what the run covered, why it failed, and how to repeat it.

Each error has a link to the moment it refers to, on the page of `ownership_page.py`.
"""

import html
import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from jepsen_like.checkers import dual_owner
from jepsen_like.checkers.verdict import ErrorKind, Valid, Verdict
from jepsen_like.report import figures
from jepsen_like.report.material import Material
from jepsen_like.report.ownership_page import part
from jepsen_like.report.places import Places
from jepsen_like.rules import tally
from jepsen_like.rules.store import STORE_FINDINGS, STORE_RULES

EXAMPLES_SHOWN = 2  # of each kind of error; the others are collapsed
ERROR_CHARACTERS_MAX = 2_000  # in each line of an error
VALUE_CHARACTERS_MAX = 400
FAULTS_SHOWN = 200
FILES_SHOWN = 200
CUT_SHORT = "the simulation itself detected two owners, and stopped before the history could show them"
FIRST_FILES = ("history.jsonl", "history.edn", "results.json", "test.json", "cluster.conf")
RULE_LOOKS = {"held": "pass", "BROKEN": "fail", "unknown": "unknown"}
FAULT_COLUMNS = {
    "kind": "fault",
    "nodes": "nodes",
    "begin_s": "from, s",
    "end_s": "to, s",
    "ok_during": "successes during it",
    "longest_gap_ms": "longest gap, ms",
    "recovery_ms": "success after healing, ms",
}


def word_of(valid: Valid) -> tuple[str, str]:
    """Return the word for a verdict, and the CSS class of its color."""
    if valid == "not checked":
        return "not checked", "none"
    if valid == "unknown":
        return "UNKNOWN", "unknown"
    return ("PASS", "pass") if valid else ("FAIL", "fail")


def render(material: Material, plots: Mapping[str, str], *, with_lanes: bool = True) -> str:
    """Return the page of a run.

    `plots` maps each plot to an empty string, or to the reason why it is missing. `with_lanes` says whether the
    timeline page exists, so that this one may link to it.
    """
    word, look = word_of(material.valid)
    places = Places(material.events if with_lanes else ())
    body = [
        f'<div class="top"><div class="verdict {look}" id="verdict">{word}</div>'
        f"<div><h1>{_text(material.name)}</h1><div>{_text(_summary(material))}</div></div></div>",
        '<p><a href="ownership.html">See who owned which session when</a>, and the faults.</p>' if with_lanes else "",
        _failures(material, places),
        f'<ul id="covered">{_items(map(_text, material.covered))}</ul>' if material.covered else "",
        _missing(material, plots),
        _rules(material),
        _checks(material, places),
        _again(material),
        _plots(plots),
        _availability(material),
        _parameters(material),
        _files(material.directory),
    ]
    return page(f"{word} {material.name}", "\n".join(body))


def page(title: str, body: str) -> str:
    """Return a whole HTML page around a body."""
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1"><link rel="icon" href="data:,">'
        f"<title>{_text(title)}</title>\n<style>\n{part('index.css')}</style></head>\n<body>\n{body}\n</body></html>\n"
    )


def _text(value: Any) -> str:
    return html.escape(str(value))


def _summary(material: Material) -> str:
    events = len(material.events)
    nodes = len(material.nodes)
    seconds = material.end_ns / 1e9
    return f"{material.directory.name}: {events} events, {nodes} nodes, {seconds:.1f} s"


def _missing(material: Material, plots: Mapping[str, str]) -> str:
    parts = [*material.missing, *(f"{name}: {why}" for name, why in plots.items() if why)]
    if not parts:
        return ""
    return f'<h2>What is missing</h2><ul class="missing" id="missing">{_items(map(_text, parts))}</ul>'


def _again(material: Material) -> str:
    line = material.test.get("replay")
    seed = material.test.get("seed")
    said = "" if seed is None else f" (seed {_text(seed)})"
    shown = (
        "The parameters do not include a replay command." if line is None else f'<pre id="again">{_text(line)}</pre>'
    )
    return f"<h2>Repeat this run{said}</h2>{shown}"


def _failures(material: Material, places: Places) -> str:
    """Return each broken rule, and then each other kind of error, with its first example."""
    of_rules: dict[str, str] = {}
    others = []
    for check in material.checks:
        for kind in check.kinds:
            example = f"<ul><li>{_example(kind.examples[0], places)}</li></ul>" if kind.examples else ""
            link = f'<a href="#check-{_text(quote(check.checker))}">{_text(check.checker)}</a>'
            example += f"<p>The checker {link} has found {kind.total} of this kind.</p>"
            if rule := tally.rule_of(check.checker, kind.what, STORE_RULES, STORE_FINDINGS):
                title = f'<h2 id="broken-{rule.name}">The rule {rule.name} is broken: {_text(rule.text)}</h2>'
                of_rules[rule.name] = of_rules.get(rule.name, title) + example
            else:
                title = f"<h2>Error: {_text(figures.error_title(kind.what))}</h2>"
                others.append(title + example)
    found = "".join([*of_rules.values(), *others])
    return found and f'<section id="failures">{found}</section>'


def _rules(material: Material) -> str:
    """Return the table of rules, with the broken ones first."""
    try:
        [rows] = (tally.rows_of(check) for check in material.checks if check.checker == tally.NAME)
    except KeyError, TypeError, ValueError:  # The run has no such table, or its results are damaged.
        return ""
    body = []
    for row in sorted(rows, key=lambda row: row.result != "BROKEN"):
        look = RULE_LOOKS.get(row.result, "none")
        link = f' <a href="#broken-{_text(row.name)}">see how</a>' if row.result == "BROKEN" else ""
        body.append(
            f'<tr class="rule"><td>{_text(row.name)}</td><td>{_text(row.text)}</td>'
            f'<td class="number">{_text(row.tried)}</td>'
            f'<td><span class="word {look}">{_text(row.result)}</span> {_text(row.why)}{link}</td></tr>'
        )
    heads = "<tr><th>rule</th><th>what it says</th><th>tried</th><th>result</th></tr>"
    return f'<h2>Rules</h2><div class="scroll"><table id="rules">{heads}{"".join(body)}</table></div>'


def _checks(material: Material, places: Places) -> str:
    if not material.checks:
        return "<h2>Checkers</h2><p>No checker results.</p>"
    rows = []
    for check in material.checks:
        is_cut_short = check.checker == dual_owner.NAME and check.valid is True and places.ends_with_two_owners
        shown = replace(check, valid="not checked", why=CUT_SHORT) if is_cut_short else check
        word, look = word_of(shown.valid)
        rows.append(
            f'<tr class="check"><td id="check-{_text(check.checker)}">{_text(check.checker)}</td>'
            f'<td><span class="word {look}">{word}</span></td>'
            f"<td>{_said_by(shown, places)}</td></tr>"
        )
    heads = "<tr><th>checker</th><th>verdict</th><th>details</th></tr>"
    return f'<h2>Checkers</h2><div class="scroll"><table id="checks">{heads}{"".join(rows)}</table></div>'


def _said_by(check: Verdict, places: Places) -> str:
    why = f"<p>{_text(check.why)}</p>" if check.why else ""
    remark = f'<p class="remark">Note: {_text(check.remark)}</p>' if check.remark else ""
    return why + "".join(_errors(kind, places) for kind in check.kinds) + remark + _figures(check)


def _errors(kind: ErrorKind, places: Places) -> str:
    """Return one kind of error: how many there are, the first examples, and the rest in a collapsed list."""
    items = [_example(error, places) for error in kind.examples]
    first = items[:EXAMPLES_SHOWN]
    others = items[EXAMPLES_SHOWN:]
    more = (
        f"<details><summary>{len(others)} more examples</summary><ul>{_items(others)}</ul></details>" if others else ""
    )
    title = _text(figures.error_title(kind.what))
    return f'<div class="errors"><b>{kind.total} &times; {title}</b><ul>{_items(first)}</ul>{more}</div>'


def _example(error: str, places: Places) -> str:
    """Return one error with a link to its calls, and with the steps that it lists."""
    first_line, *steps = (_text(_cut(line, ERROR_CHARACTERS_MAX)) for line in places.worded(error).split("\n"))
    if place := places.find(error):
        where = urlencode({"t": f"{place.begin / 1e9:.6f}", "session": place.key}, quote_via=quote)
        first_line += f' <a href="ownership.html#{_text(where)}">show</a>'
    return f"{first_line}<pre>{'\n'.join(steps)}</pre>" if steps else first_line


def _figures(check: Verdict) -> str:
    parts = [f"{_cut(sentence, VALUE_CHARACTERS_MAX)}." for sentence in figures.sentences(check.checker, check.stats)]
    return f'<div class="stats">{_text(" ".join(parts))}</div>' if parts else ""


def _short(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value, default=str)
    return _cut(text, VALUE_CHARACTERS_MAX)


def _cut(text: str, most: int) -> str:
    return text if len(text) <= most else text[: most - 1] + "\N{HORIZONTAL ELLIPSIS}"


def _plots(plots: Mapping[str, str]) -> str:
    drawn = [name for name, why in plots.items() if not why]
    if not drawn:
        return ""
    shown = (
        f'<a href="{name}"><img src="{name}" alt="{name.removesuffix(".png").replace("-", " ")}"></a>' for name in drawn
    )
    return f"<h2>Latency and rate</h2>{''.join(shown)}"


def _availability(material: Material) -> str:
    """Return a table of what each fault cost, from the `availability` checker's statistics."""
    rows = next((check.stats.get("faults") for check in material.checks if check.checker == "availability"), None)
    if not isinstance(rows, list) or not rows:
        return ""
    body = []
    for row in rows[:FAULTS_SHOWN]:
        if isinstance(row, Mapping):
            shown = {**row, "nodes": row.get("sides") or row.get("nodes")}
            values = [shown.get(name) for name in FAULT_COLUMNS]
            cells = "".join(f'<td class="{_cell(value)}">{_text(_said(value))}</td>' for value in values)
            body.append(f"<tr>{cells}</tr>")
    more = f"<p>and {len(rows) - FAULTS_SHOWN} more in results.json</p>" if len(rows) > FAULTS_SHOWN else ""
    heads = "".join(f"<th>{name}</th>" for name in FAULT_COLUMNS.values())
    table = f'<div class="scroll"><table><tr>{heads}</tr>{"".join(body)}</table></div>'
    return f"<h2>Faults</h2><details open><summary>{len(rows)} faults took effect</summary>{table}{more}</details>"


def _cell(value: Any) -> str:
    return "number" if isinstance(value, (int, float)) else ""


def _said(value: Any) -> str:
    if isinstance(value, list):
        return " ".join(map(str, value))
    return "-" if value is None else str(value)


def _parameters(material: Material) -> str:
    rows = [
        f"<tr><td>{_text(name)}</td><td><code>{_text(_short(value))}</code></td></tr>"
        for name, value in material.test.items()
        if name not in ("plan", "remarks")
    ]
    plan = material.test.get("plan")
    title = "planned faults, in seconds since the load began"
    parts = "" if plan is None else f"<details><summary>{title}</summary><pre>{_text(_plan(plan))}</pre></details>"
    return (
        f'<h2>Parameters</h2><div class="scroll"><table id="test">{"".join(rows)}</table></div>{parts}' if rows else ""
    )


def _plan(plan: Any) -> str:
    lanes = plan if isinstance(plan, list) else [plan]
    faults = [fault for lane in lanes for fault in (lane if isinstance(lane, list) else [lane])]
    return "\n".join(json.dumps(fault, default=str) for fault in faults[:FAULTS_SHOWN])


def _files(directory: Path) -> str:
    """Return links to the other files of the run. Directories with data are left out."""
    try:
        found = [path for path in directory.iterdir() if not path.name.startswith(".")]
        finals = sorted((directory / "final").glob("*.json"))
    except OSError:
        return ""
    plain = sorted(path.name for path in found if path.is_file() and path.suffix not in (".html", ".png", ".img"))
    names = [name for name in FIRST_FILES if name in plain] + [name for name in plain if name not in FIRST_FILES]
    names += [f"final/{path.name}" for path in finals]
    items = (f'<a href="{quote(name)}">{_text(name)}</a>' for name in names[:FILES_SHOWN])
    return f'<h2>Files</h2><ul class="files" id="files">{_items(items)}</ul>'


def _items(items: Iterable[str]) -> str:
    return "".join(f"<li>{item}</li>" for item in items)


__all__ = ["page", "render", "word_of"]
