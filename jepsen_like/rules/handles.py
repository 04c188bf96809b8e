"""The rules that `workers` tries: those of handles, workers, last values and `end`."""

from __future__ import annotations

from jepsen_like.rules.rule import Finding, Rule

ONE_HANDLE = Rule("one-handle", "The old handle has ended before the next one begins.")
RELEASE_FIRST = Rule("release-first", "The next handle waits until on_release has returned.")
VETO = Rule("veto", "A session stays where it is while its on_release fails.")
STAYS_ENDED = Rule("stays-ended", "A handle that has ended never becomes live again.")
STALE_HANDLE = Rule("stale-handle", "An ended handle cannot save, close or log out its session.")
FENCING = Rule("fencing", "Each handle of a session has a higher epoch than all earlier ones.")
PROOF_ONCE = Rule("proof-once", "A counter or token is accepted once in the whole cluster.")
PROOF_UNSPENT = Rule("proof-unspent", "Only an accepted request spends its counter or token.")
NO_EVICTION = Rule("no-eviction", "A replay or another refused call leaves the live handle alone.")
ONE_WINNER = Rule("one-winner", "Of two racing reconnects one wins, and one hears of a conflict.")
SAME_LIFE = Rule("same-life", "A reconnect that has verified an earlier login is refused.")
IF_UNCHANGED = Rule("if-unchanged", "A reconnect with if_unchanged is refused if the value changed.")
FREE_ID = Rule("free-id", "A login with replace=False never takes an id that is in use.")
ABANDONED_ID = Rule("abandoned-id", "A lost owner's ids become free after one reattach window.")
SAVED_VALUE = Rule("saved-value", "A new handle begins with the last acknowledged value.")
LAST_VALUE = Rule("last-value", "The value that on_release returns reaches the next handle.")
STOP_SAVES = Rule("stop-saves", "A graceful stop saves each last value while releases finish.")
CUT_OFF = Rule("cut-off", "The handles of a cut-off node end before the next ones begin.")
CUT_OFF_REFUSES = Rule("cut-off-refuses", "A cut-off node refuses logins and reconnects.")
LOST_NODE = Rule("lost-node", "A paused or killed node's handles end before the next ones begin.")
WITHIN_LEASE = Rule("within-lease", "No handle outlasts the loss of its node by more than a lease.")
PAUSED_WORKER = Rule("paused-worker", "A paused worker's handles end before the next ones begin.")
ISOLATION = Rule("isolation", "A lost worker or a failed release ends no other handles.")
FORK = Rule("fork", "No handle is live in a worker's forked child.")
HANDLE_TTL = Rule("handle-ttl", "A handle ends when its session's TTL expires.")
LASTING = Rule("lasting", "A session without a deadline lasts while it has a live handle.")
DEADLINE = Rule("ttl-deadline", "A TTL that was passed is a deadline at every host.")
END_WAITS = Rule("end-waits", "A call of end returns only when nobody serves the session.")
NO_RETURN = Rule("no-return", "A session that has ended cannot be reconnected.")

HANDLE_RULES = [
    ONE_HANDLE,
    RELEASE_FIRST,
    VETO,
    STAYS_ENDED,
    STALE_HANDLE,
    FENCING,
    PROOF_ONCE,
    PROOF_UNSPENT,
    NO_EVICTION,
    ONE_WINNER,
    SAME_LIFE,
    IF_UNCHANGED,
    FREE_ID,
    ABANDONED_ID,
    SAVED_VALUE,
    LAST_VALUE,
    STOP_SAVES,
    CUT_OFF,
    CUT_OFF_REFUSES,
    LOST_NODE,
    WITHIN_LEASE,
    PAUSED_WORKER,
    ISOLATION,
    FORK,
    HANDLE_TTL,
    LASTING,
    DEADLINE,
    END_WAITS,
    NO_RETURN,
]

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
