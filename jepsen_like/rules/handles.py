"""The rules that `workers` tries: those of hosts and their handles, and of the settings of `[sessions]`."""

from jepsen_like.rules.rule import Finding, Rule

HANDLE_RULES: list[Rule] = []


def _rule(name: str, text: str) -> Rule:
    HANDLE_RULES.append(Rule(name, text))
    return HANDLE_RULES[-1]


ONE_HANDLE = _rule("one-handle", "The old handle has ended before the next one begins.")
RELEASE_FIRST = _rule("release-first", "The next handle waits until on_release has returned.")
VETO = _rule("veto", "A session stays where it is while its on_release fails.")
VETO_REASON = _rule("veto-reason", "A veto is NOT_RELEASED at every node.")
NO_VETO = _rule("no-veto", "Without a veto, a failed on_release keeps no client out.")
RELEASE_LIMIT = _rule("release-limit", "Without a veto, a hanging on_release is awaited for 3 s.")
NOT_TAKEN = _rule("not-taken", "An owner serves a released session again if nobody takes it.")
STAYS_ENDED = _rule("stays-ended", "A handle that has ended never becomes live again.")
STALE_HANDLE = _rule("stale-handle", "An ended handle cannot save, close or log out its session.")
FENCING = _rule("fencing", "Each handle of a session has a higher epoch than all earlier ones.")
PROOF_ONCE = _rule("proof-once", "A counter or token is accepted once in the whole cluster.")
PROOF_UNSPENT = _rule("proof-unspent", "Only an accepted request spends its counter or token.")
NO_EVICTION = _rule("no-eviction", "A replay or another refused call leaves the live handle alone.")
ONE_WINNER = _rule("one-winner", "Of two racing reconnects one wins, and one hears of a conflict.")
LATE_TOKEN = _rule("late-token", "A token is refused if a proof was spent since the caller's get.")
SAME_LIFE = _rule("same-life", "A reconnect that has verified an earlier login is refused.")
IF_UNCHANGED = _rule("if-unchanged", "A reconnect with if_unchanged is refused if the value changed.")
BLIND_WRITE = _rule("blind-write", "A reconnect writes its value only over the one that was read.")
ONE_RETRY = _rule("one-retry", "If a last value makes a reconnect fail, one retry succeeds.")
BAD_ARGUMENT = _rule("bad-argument", "A call with an invalid argument is refused, and changes nothing.")
FREE_ID = _rule("free-id", "A login with replace=False never takes an id that is in use.")
ABANDONED_ID = _rule("abandoned-id", "A lost owner's ids become free after one reattach window.")
SAVED_VALUE = _rule("saved-value", "A new handle begins with the last acknowledged value.")
LAST_VALUE = _rule("last-value", "The value that on_release returns reaches the next handle.")
REBIND = _rule("rebind", "A rebind stores the address, and keeps the handle and its epoch.")
REBIND_AND_SAVE = _rule("rebind-and-save", "Of overlapping saves and rebinds, the last of each is stored.")
LATE_REBIND = _rule("late-rebind", "An ended handle cannot rebind, even during its release.")
REBOUND_HANDLE = _rule("rebound-handle", "A handle with a new address ends before the next one begins.")
STOP_SAVES = _rule("stop-saves", "A graceful stop saves each last value while releases finish.")
KEPT_VALUE = _rule("kept-value", "A stop without a majority saves its last values after the start.")
SERVED_IN_LINE = _rule("served-in-line", "In a drain, a client is served until shortly before its release.")
RENEWED_IN_LINE = _rule("renewed-in-line", "In a drain, a lasting session is renewed until it has moved.")
NOTICE = _rule("notice", "A drain waits out its notice, and moves to the announced node.")
CUT_OFF = _rule("cut-off", "The handles of a cut-off node end before the next ones begin.")
CUT_OFF_REFUSES = _rule("cut-off-refuses", "A cut-off node refuses logins and reconnects.")
LOST_NODE = _rule("lost-node", "A paused or killed node's handles end before the next ones begin.")
WITHIN_LEASE = _rule("within-lease", "No handle outlasts the loss of its node by more than a lease.")
PAUSED_WORKER = _rule("paused-worker", "A paused worker's handles end before the next ones begin.")
ISOLATION = _rule("isolation", "A lost node or worker, or a failed release, ends no other handles.")
FORK = _rule("fork", "No handle is live in a server's forked child.")
PROMISE_OR_HANDLE = _rule("promise-or-handle", "A handle and a promise never serve one session at once.")
HANDLE_TTL = _rule("handle-ttl", "A handle ends when its session's TTL expires.")
LASTING = _rule("lasting", "A session without a deadline lasts while it has a live handle.")
LET_GO = _rule("let-go", "A handle that nothing references expires, and is released.")
DEADLINE = _rule("ttl-deadline", "A TTL that was passed is a deadline at every host.")
END_WAITS = _rule("end-waits", "A call of end returns only when nobody serves the session.")
KICK_REASON = _rule("kick-reason", "The reason of end reaches the handle, from any node.")
END_REASON = _rule("end-reason", "A handle says why it ended: NEW_LOGIN for a login at any node.")
NEXT_NODE = _rule("next-node", "on_release sees a move's cause, next node and public address.")
FINAL = _rule("is-final", "on_release can tell whether the life is to end.")
DRAINED_END = _rule("drained-end", "A drained node can end the session of another node.")
NAMED_LIFE = _rule("named-life", "A call of end with a Session ends only that life.")
NO_RETURN = _rule("no-return", "A session that has ended cannot be reconnected.")
LISTING = _rule("listing", "A host lists the current sessions, and only with a majority.")
EXPLAINED = _rule("explained", "Each change that a host makes has one audit event.")
PREVIOUS_OWNER = _rule("previous-owner", "The audit event of a move names the previous owner.")
NO_EXIT = _rule("no-exit", "No call and no fault makes a node or a server exit.")

# The settings of [sessions]
DEFAULT_TTL = _rule("ttl-default", "A session without a TTL of its own gets ttl_default_ms.")
TTL_MAX = _rule("ttl-max", "A call may ask for ttl_max_ms, and not for more.")
WINDOW = _rule("reattach-window", "A session waits reattach_window_ms for its client, and then ends.")
TAKEOVER = _rule("takeover-detach", "A host detaches what it takes over, as detach_after_takeover says.")
FREEZE = _rule("freeze-timeout", "A move that stalls ends after freeze_timeout_ms.")
SESSIONS_MAX = _rule("sessions-max", "The cluster admits sessions_max sessions, which can still roam.")
TOMBSTONE = _rule("tombstone", "An ended session is remembered for tombstone_keep_ms.")
FORGOTTEN = _rule("forgotten-id", "A forgotten id comes back with a higher version and epoch.")

# The checker of the random faults, and its kinds of error.
CHECKER = "values"
TWO_HANDLES = "two handles of a session were live at once"
SURVIVOR = "a handle was live after end had returned for its life"
NOT_A_REGISTER = "the value of a life is not a linearizable register"

HANDLE_FINDINGS = [
    Finding(ONE_HANDLE, CHECKER, TWO_HANDLES),
    Finding(END_WAITS, CHECKER, SURVIVOR),
    Finding(SAVED_VALUE, CHECKER, NOT_A_REGISTER),
]
