"""The code behind .ci/run, .ci/deep and deploy/release. It needs only the standard library.

- `change.py` and `deep.py` list the two sets of checks, and `common.py` has the steps that both need.
- `release.py` adds the steps that build a release, and `dist.py` collects their files.
- `machine.py` says what the steps need from this machine.
- `runner.py` runs steps, on the copy of the project that `source.py` makes.
- `record.py` keeps their results, and decides which are still valid.
"""
