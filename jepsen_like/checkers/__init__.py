"""The checkers analyze a run's history and the final state of each node. Each file answers one question.

In each of them `check(history, test, finals=None)` returns a `Verdict`. `compose.check_all` runs them all. Each
counts what it compares in a `Comparisons`, so that it cannot pass a run in which it had nothing to compare.

They import nothing from `raftstore`, only `jepsen_like.history`. The audit format and the ownership rules are specified
here a second time, so that the checkers do not inherit the product's bugs.
"""
