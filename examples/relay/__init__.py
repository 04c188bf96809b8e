"""A server that forwards its clients' lines, and a probe for it.

| file | job |
|---|---|
| `server.py` | The relay. Its clients do not say whether they log in or come back. |
| `probe.py` | One client and its inside host, for `python -m jepsen_like check`. |
"""
