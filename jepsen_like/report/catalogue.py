"""The page that lists all runs of a store, newest first, each with its verdict if there is one."""

import json
from datetime import datetime
from html import escape
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from jepsen_like.report.index_page import page, word_of
from jepsen_like.report.material import checks_of, valid_of
from raftstore.system.times import format_time

RUNS_MAX = 1_000  # At most this many runs are listed. The page says how many older ones there are.
RESULT_BYTES_MAX = 16 << 20
FAILED_SHOWN = 6
RUN_FILES = ("history.jsonl", "test.json", "results.json")  # These files mark a test run.
BENCH_FILE = "bench.json"  # This file marks a benchmark run.
PICTURES = (".png",)  # shown on a directory's page


class Listed(NamedTuple):
    """One row of the list.

    `word` is PASS, FAIL or UNKNOWN. It is "no verdict" while the run is in progress and after a crash, and "bench" for
    a benchmark. `failed` names the checkers that did not pass.
    """

    path: str  # below the store: NAME/TIME, or sim-SEED
    name: str
    time: str
    word: str
    look: str
    events: int | None
    seed: Any
    failed: tuple[str, ...]


def directories(store: Path) -> list[Path]:
    """Return the directories of all runs, newest first. Most are STORE/NAME/TIME, and some are in the store itself.

    Links such as `latest` do not count, because they name runs that are listed anyway.
    """
    try:
        names = [path for path in store.iterdir() if path.is_dir() and not path.is_symlink()]
        inside = [run for name in names for run in name.iterdir() if run.is_dir() and not run.is_symlink()]
    except OSError:
        return []
    runs = [run for run in names + inside if any((run / file).exists() for file in (*RUN_FILES, BENCH_FILE))]
    return sorted(runs, key=lambda run: (_when(run), str(run)), reverse=True)


def _when(run: Path) -> float:
    """Return when the run began, from the name of its directory, or else when the directory was last written."""
    try:
        return datetime.strptime(run.name, "%Y%m%dT%H%M%S.%f").timestamp()
    except ValueError:
        return run.stat().st_mtime


def listed(run: Path, store: Path) -> Listed:
    """Return the row of one run. If its files are damaged, the row has no verdict."""
    if (run / BENCH_FILE).exists():
        return _row(run, store, word="bench", look="none", events=None, seed=None, failed=())
    results = _object(run / "results.json")
    test = _object(run / "test.json")
    word, look = word_of(valid_of(results)) if "valid" in results else ("no verdict", "none")
    failed = [check.checker for check in checks_of(results) if check.valid in (False, "unknown")]
    events = results.get("events")
    return _row(
        run,
        store,
        word=word,
        look=look,
        events=events if isinstance(events, int) else None,
        seed=test.get("seed"),
        failed=tuple(failed),
    )


def _row(run: Path, store: Path, **fields: Any) -> Listed:
    return Listed(
        path=run.relative_to(store).as_posix(),
        name=run.name if run.parent == store else run.parent.name,
        time=format_time(int(_when(run) * 1000), "seconds"),
        **fields,
    )


def _object(path: Path) -> dict[str, Any]:
    try:
        if path.stat().st_size > RESULT_BYTES_MAX:
            return {}
        value = json.loads(path.read_text())
    except OSError, ValueError, RecursionError:
        return {}
    return value if isinstance(value, dict) else {}


def render(store: Path) -> str:
    """Return the page that lists the runs."""
    runs = directories(store)
    rows = []
    for run in (listed(path, store) for path in runs[:RUNS_MAX]):
        failed = ", ".join(run.failed[:FAILED_SHOWN]) + (" ..." if len(run.failed) > FAILED_SHOWN else "")
        cells = [
            f'<span class="word {run.look}">{run.word}</span>',
            f'<a href="/runs/{quote(run.path)}/">{escape(run.name)}</a>',
            escape(run.time).replace(" ", "&nbsp;"),
            "" if run.events is None else str(run.events),
            "" if run.seed is None else escape(str(run.seed)),
            escape(failed),
        ]
        rows.append('<tr class="run">' + "".join(f"<td>{cell}</td>" for cell in cells) + "</tr>")
    heads = "".join(f"<th>{name}</th>" for name in ("verdict", "run", "started", "events", "seed", "did not pass"))
    more = f"<p>and {len(runs) - RUNS_MAX} older runs</p>" if len(runs) > RUNS_MAX else ""
    none = "" if rows else "<p>No runs yet.</p>"
    table = f'<div class="scroll"><table><tr>{heads}</tr>{"".join(rows)}</table></div>'
    body = f"<h1>Runs in {escape(str(store))}</h1>{none}{table}{more}"
    return page("Runs", body)


def render_directory(directory: Path, title: str) -> str:
    """Return a page with links to the files of a directory that has no page of its own."""
    found = sorted(path for path in directory.iterdir() if not path.name.startswith("."))
    items = []
    for path in found:
        name = path.name + ("/" if path.is_dir() else "")
        items.append(f'<li><a href="{quote(name)}">{escape(name)}</a></li>')
    hint = "".join(
        f'<p><img src="{quote(path.name)}" alt="{escape(path.stem)}"></p>' for path in found if path.suffix in PICTURES
    )
    if (directory / "history.jsonl").exists() and (directory / "test.json").exists():
        how = "<code>python -m jepsen_like analyze</code>"
        hint += f"<p>This run has no report yet; one is written when the run ends, or by {how}.</p>"
    return page(
        title, f'<p><a href="/">all runs</a></p><h1>{escape(title)}</h1>{hint}<ul id="files">{"".join(items)}</ul>'
    )


__all__ = ["Listed", "directories", "listed", "render", "render_directory"]
