"""The gateway for any VPN, such as OpenVPN, that a program can control. It builds on `raftstore/gateway/`.

| file | job |
|---|---|
| `gateway.py` | Acquires and releases sessions as they come and go. **Has its own safety argument.** |
| `program.py` | Runs the program. |
| `clients.py` | What the hook believes about the clients in its VPN. |
| `admission.py` | Whether a login may attach. `instances.py` reads what the program and the scripts say. |
| `scripts.py` | Recognizes copies of the packaged scripts, and their releases. |
| `places.py` | Keeps the gate on the VPN's devices and ports. |
| `denials.py` | The denials that the gateways share. |
| `refusals.py` | Sends a login whose `attach` has failed to its next gateway. |
| `health.py`, `forwarding.py` | Whether clients would get traffic here. |
| `comparison.py` | How the VPN's connections differ from the sessions, as a function of typed values. |
| `logins.py` | Which connections the VPN has admitted without asking, or has renamed. |
| `watch.py`, `absent.py` | Collects those values, corrects the differences, and warns. |
"""

from raftstore.hook.places import GatedPlace

__all__ = ["GatedPlace"]
