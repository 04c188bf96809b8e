"""Stores each run in a directory STORE/NAME/TIME, with everything needed to recheck it.

    test.json        the parameters of the run, for the checkers and the report
    history.jsonl    what happened
    history.edn      the same in Jepsen's format
    final/NODE.json  the final state of each node: its sessions, its audit trail and the head of the hash chain
    results.json     the verdict of each checker, the table of rules, what the run covered, and digests of the above

The node logs and cluster.conf are in the same directory, and so is the nodes' data if the run did not pass. `latest`
links to the newest run.
"""

import contextlib
import json
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from jepsen_like import edn, history, integrity
from jepsen_like.checkers.compose import check_all
from jepsen_like.checkers.coverage import covered
from jepsen_like.checkers.verdict import Verdict, worst
from jepsen_like.rules import tally
from jepsen_like.rules.rule import Rule
from jepsen_like.rules.store import STORE_FINDINGS, STORE_RULES

OF_A_CHECK = "verdict.txt"  # Only runs of the `check` command have this file.
DATA_BYTES_MAX = 512 << 20  # A failed run's data is kept only up to this size.


def make_directory(store: Path, name: str, *, is_test: bool = True) -> Path:
    """Create a directory for a new run, and point `latest` at it.

    Only tests change the `latest` of the whole store, because other runs have no verdict.
    """
    base = store / name
    base.mkdir(parents=True, exist_ok=True)
    stamp = datetime.now().strftime("%Y%m%dT%H%M%S.%f")[:-3]
    directory = base / stamp
    directory.mkdir()
    links = {base / "latest": Path(stamp)} | ({store / "latest": Path(name) / stamp} if is_test else {})
    for link, target in links.items():
        with contextlib.suppress(OSError):  # Some file systems do not support symlinks, but can still store runs.
            fresh = link.with_name(f".latest.{os.getpid()}")
            fresh.symlink_to(target)
            fresh.replace(link)
    return directory


def write_json(path: Path, value: Any) -> None:
    """Write a value as indented JSON."""
    path.write_text(json.dumps(value, indent=1, default=str) + "\n")


def keep_files(cluster_dir: Path, run_dir: Path, names: Sequence[str], *, with_data: bool) -> None:
    """Copy the logs and the configuration of a cluster to its run, and all its data if requested."""
    for name in ("cluster.conf", *(f"{node}.log" for node in names), "switch.log"):
        if (cluster_dir / name).exists():
            shutil.copy(cluster_dir / name, run_dir / name)
    data = cluster_dir / "data"
    for image in sorted(cluster_dir.glob("*.img")) if with_data else ():
        subprocess.run(["cp", "--sparse=always", str(image), str(run_dir)], check=False)
    if with_data and data.exists():
        size = sum(path.stat().st_blocks * 512 for path in data.rglob("*") if path.is_file())
        if size <= DATA_BYTES_MAX:
            shutil.copytree(data, run_dir / "data", dirs_exist_ok=True)


def judge(run_dir: Path, more: Sequence[Verdict] = ()) -> dict[str, Any]:
    """Check a run from its files. Writes results.json and history.edn, and returns the results.

    `more` holds verdicts of the runner itself. If the last line of the history is torn, the run is checked but cannot
    pass, because the contents of the missing lines are unknown.
    """
    test = json.loads((run_dir / "test.json").read_text())
    loaded = history.load(run_dir / "history.jsonl")
    with (run_dir / "history.edn").open("w") as out:
        edn.export(loaded.events, out)
    finals = {path.stem: json.loads(path.read_text()) for path in sorted((run_dir / "final").glob("*.json"))}
    verdicts = check_all(loaded.events, test, finals)
    torn = [Verdict("unknown", "history", why=loaded.torn)] if loaded.torn else []
    if not test.get("checkers"):  # A run that chooses its checkers does not test raftstore.
        verdicts[tally.NAME] = tally.verdict(loaded.events, _rules_of(run_dir), STORE_FINDINGS, verdicts.values())
    all_verdicts = {**verdicts, **{verdict.checker: verdict for verdict in (*more, *torn)}}
    results = {
        "valid": worst(verdict.valid for verdict in all_verdicts.values()),
        "events": len(loaded.events),
        "digests": integrity.digests(run_dir),
        "covered": covered(loaded.events, finals, verdicts),
        "checkers": {name: verdict.as_dict() for name, verdict in all_verdicts.items()},
    }
    write_json(run_dir / "results.json", results)
    return results


def kept_verdicts(run_dir: Path) -> list[Verdict]:
    """Return the runner's own verdict on a stored run, which cannot be derived from the history."""
    kept = _kept_verdict(run_dir, "run")
    return [] if kept is None else [kept]


def _rules_of(run_dir: Path) -> Sequence[Rule]:
    """Return the rules that existed when a run was first judged. Its opening cannot have tried later ones."""
    kept = _kept_verdict(run_dir, tally.NAME)
    known = {row.name for row in tally.rows_of(kept)} if kept and tally.NAME in kept.stats else set()
    return [rule for rule in STORE_RULES if rule.name in known] or STORE_RULES


def _kept_verdict(run_dir: Path, checker: str) -> Verdict | None:
    path = run_dir / "results.json"
    kept: Mapping[str, Any] = json.loads(path.read_text())["checkers"] if path.exists() else {}
    return Verdict.from_dict(kept[checker]) if checker in kept else None
