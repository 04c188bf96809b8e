"""The checkers analyze a run's history and the final state of each node. Each file answers one question.

In each of them `check(history, test, finals=None)` returns a `Verdict`. `compose.check_all` runs them all. Each
counts what it compares in a `Comparisons`, so that it cannot pass a run in which it had nothing to compare.

They import nothing from `raftstore`, only `jepsen_like.history`. The audit format and the ownership rules are specified
here a second time, so that the checkers do not inherit the product's bugs.

**A new checker** gets its own file here, and is listed in `compose.py`. Then plant a defect that it must find, with
`edit` in `jepsen_like/sim/mutants/`. Store a seed for it in `jepsen_like/sim/detection/findings.py`, or write a
schedule, and try it with `mutants --replay NAME`.

An exemption in a check quotes the sentence that allows it, and gets a `Border` in `tests/jepsen_like/exemptions/`. That
is a case which it excuses, beside cases just outside its reason. `tests/jepsen_like/test_exemptions.py` has the rules.
"""
