"""Defects in how long a session lasts, and in when the id of a lost owner becomes free."""

from jepsen_like.sim.patching import Defect, attribute, edit
from raftstore.node.handles.holder import HandleHolder
from raftstore.node.handles.login import FirstLogin
from raftstore.node.handles.reconnect import Reconnect
from raftstore.ownership import sweep, transitions

LIFETIME_MUTANTS: dict[str, Defect] = {
    "connected-client-expires": Defect(
        "A login without a TTL starts a session with a deadline.",
        "lifetimes",
        edit(HandleHolder._starts_lasting, "return ttl_ms is None and not self._has_own_ttl", "return False"),
    ),
    "kind-lost-in-a-reconnect": Defect(
        "A lasting session gets a deadline when its client reconnects.",
        "lifetimes",
        edit(transitions._reconnect, "_stays_lasting(op, record)", "None"),
    ),
    "passed-ttl-is-renewed": Defect(
        "A login with `ttl_ms` starts a lasting session.",
        "lifetimes",
        edit(HandleHolder._starts_lasting, "return ttl_ms is None and not self._has_own_ttl", "return True"),
    ),
    "reconnect-sets-no-deadline": Defect(
        "A session stays lasting after a reconnect with `ttl_ms`.",
        "lifetimes",
        edit(Reconnect._binding_request, "if is_deadline else", "if False else"),
    ),
    "reconnect-extends-a-deadline": Defect(
        "A reconnect without `ttl_ms` renews a session of any kind.",
        "lifetimes",
        edit(Reconnect._new_ttl_ms, "renews(self.holder.keep_alive, record) and ", ""),
    ),
    "lost-owner-keeps-its-ids": Defect(
        "A login with `replace=False` is refused an id until its TTL ends, however long its owner has been lost.",
        "lifetimes",
        attribute(FirstLogin, "_is_claimable", lambda _: lambda self, record: False),
    ),
    "id-claimed-within-the-window": Defect(
        "A login with `replace=False` gets an id as soon as its owner is lost.",
        "lifetimes",
        edit(sweep.is_abandoned, ' - int(machine.params["reattach_window_ms"])', ""),
    ),
}
