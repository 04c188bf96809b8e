"""The ways in which clients' packets reach the gateways. Start with `mode.py`, which says what a mode may do.

These simpler designs do not work:

- **A handshake initiation moves the client.** A recorded one is new to every other gateway, so a replay would divert
  the client.
- **An owner hands over a client that it has not heard from recently.** A forged packet could move any idle client.
- **`balanced` with keepalived, in place of `floating`.** A client that only downloads sends nothing, so no gateway
  learns where it is.
- **All clients are one session, so that a standby takes them over in one step.** A client would have no epoch and no
  audit events of its own. One operation for 512 sessions costs little more.
- **A routing daemon announces each client.** It keeps announcing when the gateway is killed.
- **Several DNS records.** Stock clients resolve a name once, and their NAT drops packets from another address.
- **The announce program runs inside `carry`.** A slow cloud would hold up the release of the address, and with it the
  gate of all clients.
"""
