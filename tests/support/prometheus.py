"""Records pages of `/metrics` as Prometheus would, and asks `promtool` which of the packaged alerts they raise."""

import json
import re
import shutil
import subprocess
from itertools import groupby

import pytest

from raftstore import deploy

RULES = deploy.path("alerts.yml")
METRICS_IN_RULES = {"up", *re.findall(r"raftstore_\w+", RULES.read_text())}  # Other series would only cost time.
EVALUATION_S = 5  # as in docs/operate/monitor.md


def promtool(*words):
    if shutil.which("promtool") is None:
        pytest.skip("not installed: promtool (Debian: prometheus)")
    done = subprocess.run(["promtool", *words], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def _labels(names, values):
    pairs = zip(names.split(","), values.split(), strict=True)
    return "{" + ",".join(f'{name}="{value}"' for name, value in pairs) + "}"


class Recording:
    """The series of one job. Its time starts at 0, and advances by `interval_s` with each scrape.

    It keeps the metrics that the rules read, and those in `also`.
    """

    def __init__(self, directory, interval_s=EVALUATION_S, also=()):
        self._metrics = {*METRICS_IN_RULES, *also}
        self._file = directory / "rules_test.json"
        self._interval_s = interval_s
        self._evaluation_s = max(interval_s, EVALUATION_S)
        self._scrapes = []

    @property
    def now_s(self):
        return (len(self._scrapes) - 1) * self._interval_s

    def scrape(self, pages):
        """Add the page of each instance. None stands for one that has not responded."""
        samples = {}
        for instance, page in pages.items():
            for line in [f"up {int(page is not None)}", *(page or "").splitlines()]:
                series, _, value = line.rpartition(" ")
                name, _, labels = series.removesuffix("}").partition("{")
                if name in self._metrics:
                    samples[f'{name}{{job="raftstore",instance="{instance}",{labels}}}'] = f"{float(value):f}"
        self._scrapes.append(samples)

    def hold(self, duration_s):
        """Advance time by this much, with no changes."""
        self._scrapes += self._scrapes[-1:] * int(duration_s / self._interval_s)

    def assert_raised(self, wanted, *, by="alertname", only="", since_s=0):
        """Check the alerts that have fired, each as the values of the labels `by` with spaces between them.

        `only` selects alerts by their labels, and `since_s` omits those that had resolved by then.
        """
        fired = f'last_over_time(ALERTS{{alertstate="firing",{only}}}[{self._evaluated_s - since_s}s])'
        self.assert_selects(fired, wanted, by=by)

    @property
    def _evaluated_s(self):
        return self.now_s - self.now_s % self._evaluation_s

    def assert_selects(self, query, wanted, *, by):
        """Check the series that a query returns now, each as the values of the labels `by` with spaces between them."""
        question = {
            "expr": f"group by ({by}) ({query})",
            "eval_time": f"{self._evaluated_s}s",
            "exp_samples": [{"labels": _labels(by, one), "value": 1} for one in wanted],
        }
        names = dict.fromkeys(name for samples in self._scrapes for name in samples)
        series = [{"series": name, "values": self._values(name)} for name in names]
        test = {"interval": f"{self._interval_s}s", "input_series": series, "promql_expr_test": [question]}
        tests = {"rule_files": [str(RULES)], "evaluation_interval": f"{self._evaluation_s}s", "tests": [test]}
        self._file.write_text(json.dumps(tests))
        promtool("test", "rules", str(self._file))

    def _values(self, name):
        """Prometheus marks a series as stale as soon as a scrape lacks it."""
        words = []
        for value, run in groupby(samples.get(name) for samples in self._scrapes):
            more = len(list(run)) - 1
            words += ["stale", *["_"] * more] if value is None else [f"{value}+0x{more}"]
        return " ".join(words)
