"""The checks that watch a running cluster, by the name that each gives to `World.violation`.

The manual's table comes from here, and a planted defect names the check that must find it. The checks that read the
history afterwards have a file each in `jepsen_like/checkers/`.
"""

CHECKS: dict[str, str] = {
    "applied": "A replica moves backward.",
    "arrivals": (
        "A session that waits at a healthy node is not offered to `on_arrival`, a closed binding is, or a session "
        "stays attached without a handle."
    ),
    "audit": "A node's audit files lose an event that was durable, or do not pass `raftstore audit verify`.",
    "back_and_forth": (
        "A gateway fetches a client again whose packets arrive elsewhere, silence moves a client twice, or the "
        "virtual IP does not settle."
    ),
    "bounds": "A queue grows beyond its limit.",
    "calls": "A gateway sends one client too many handshake initiations.",
    "cannot_recover": "The data of a stopped node cannot be read, although its disk is healthy.",
    "cannot_start": "A node refuses its own files.",
    "clone": "A peer admits a cloned machine, or the clone does not stop with `NODE_DUPLICATE`.",
    "counted": "A leader counts entries that a follower does not have.",
    "detour": "A takeover gives a client to a gateway that does not get the virtual IP.",
    "drain": (
        "A drain hides that sessions were left behind, its releases time out while they wait for their turn, it does "
        "not let the network leave first, it empties the only working gateway, or it continues after `undrain`."
    ),
    "exception": "Something raises that never should.",
    "fenced": "`owns()` becomes false, or true again, and no callback notifies the program.",
    "forgotten": "A node runs again, although its cluster has forgotten entries that it knows to be committed.",
    "fork": "A forked child owns sessions.",
    "gate_shut": "A gate stays closed, although its node has a lease and a healthy kernel.",
    "gives_up": "A node still acts for a session that it is giving up.",
    "held": "A node believes that it owns a session, and its own replica says otherwise.",
    "hook_calls": (
        "A hook's `release` gets another gateway's binding, aborts a login needlessly, or is due only to its list "
        "although the VPN's scripts are correct. Or the hook is told that a client has not asked."
    ),
    "last_values": (
        "A last value is neither saved, kept on disk nor counted in a warning, although its life goes on and its "
        "process has not crashed. Or it is only counted, although it could have been saved or kept."
    ),
    "level": (
        "A leader raises the protocol level while a member is absent or does not support it, or the level does not "
        "rise although all members support the next one."
    ),
    "liveness": "The cluster does not recover after all faults have ended, or a client is not served then.",
    "log_matching": "Two nodes hold different entries at the same index of the log.",
    "lost": "A cluster elects a leader, although its majority was lost for good.",
    "needless_end": "A client's session or its service ends, or begins to, without a cause.",
    "needless_move": "A client or the virtual IP is taken from a healthy gateway without a cause.",
    "node_failed": "A node's own checks stop it.",
    "not_fetched": "A gateway leaves a client elsewhere, although it knows that the packets arrive here.",
    "notices": (
        "A notice ends its handle, is missing, or names a lost node. A drain moves a session before its deadline or to "
        "another node than announced, or takes longer than its clients need or their deadlines allow."
    ),
    "old_read": "A thread of a previous leader reads stale data.",
    "open_release": (
        "A node binds a session that another one may be taking, or leaves meanwhile. A release stays open although "
        "there are no faults, or after they have ended."
    ),
    "overload": "A healthy worker loses its deadline to load alone, or arrivals do not settle.",
    "pace": "Cluster time passes faster than real time.",
    "previous_owner": (
        "The audit event of a move does not name the previous owner at protocol level 6, or has changed below it."
    ),
    "probe": "A gateway whose probe fails reports itself as healthy, or turns away clients that it hears.",
    "promise": (
        "A process owns a session while the `promise` of another one is valid, in real time. A session has a handle "
        "and a valid promise at once, or promises keep it from getting its handle."
    ),
    "proven_commit": "A node infers from its log that an entry is committed, although no node has committed it.",
    "recipe": (
        "The manual's recipe lacks a peer for a session that its node owns, or keeps one for a session that is lost."
    ),
    "refused_attach": "An `attach` was refused, but had an effect.",
    "removed": "A node serves, although it was removed from the cluster.",
    "restless": "Leadership keeps changing.",
    "revocation": "A cluster map loses a revocation that no one has undone, or locks out a majority.",
    "spins": "A node busy-loops without making progress.",
    "standby": (
        "A warm standby lacks a client, keeps one's keys, sends a handshake initiation through its closed gate, or "
        "passes probes without a lease."
    ),
    "stops": (
        "An undisturbed graceful stop or drain skips a release or loses a last value, or the summary of a stop reports "
        "success although a last value is lost. After a stop without a majority, a handle begins with the wrong value."
    ),
    "torn_answer": "`owns()` returns something that was never true during the call.",
    "two_gateways": "Two gateways carry one session in their kernels, while their leases are valid.",
    "unfit_fetch": "A gateway contacts or fetches a client, although it is drained or knows of a healthier one.",
    "unhealthy": "A gateway considers itself unhealthy without a cause.",
    "unserved": (
        "A client is not served in time although a gateway could, or at the end of a run in which nothing has failed."
    ),
    "without_address": (
        "A gateway announces a virtual IP that it does not own, or takes clients without an announced one."
    ),
    "without_order": "A client is taken from a gateway without a gate that still serves it.",
    "without_proof": "A gateway fetches a client that has not just completed a handshake with it.",
    "workers": (
        "A session leaves the owned set, and its handle stays live. A deadline overtakes a `release` event. With a "
        "healthy node, a healthy worker loses its deadline, or the sessions of a dead or stuck one are neither "
        "detached nor handed on."
    ),
}
