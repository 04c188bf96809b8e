"""The command `download`, which takes a TCP download through five faults. It tests the VPN, and is no part of it.

| file | job |
|---|---|
| `faults.py` | The faults, and the verdict. |
| `network.py` | The hosts in their network namespaces, and their processes. |
| `transfer.py` | Both ends of the download. |
| `wiretap.py` | Sees on the wire which node forwards. |
"""
