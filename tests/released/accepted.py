"""What a release offered and this checkout does not, on purpose.

For each commit, each reason has the lines that test_surface.py would otherwise report. A line that is no longer a loss
fails the test too, so this list cannot excuse a later break. If the test reports a new loss, fix the change instead of
adding a line here.
"""

ACCEPTED = {
    "07bbe2d": {
        "The releases contradict each other, and e376b77 wins: its `status` exits with 6 if a node is missing.": [
            "output: raftstore status -o json, when one node of three is dead > exits with 0",
        ],
        "The releases contradict each other, and e376b77 wins: its `Session` has 14 fields.": [
            "python: raftstore.Session > unpacks into 13 values",
        ],
        "The releases contradict each other, and e376b77 wins: it calls this event `MapChanged`.": [
            "audit event: Configured",
        ],
        "The releases contradict each other, and e376b77 wins: its default is 75.": [
            "cluster.conf: timing.heartbeat_interval_ms > has the default 50",
        ],
        "Two sticky nodes could both take an id that a caller chooses. Only a converted cluster can rule that out.": [
            "answer: sticky: create with the caller's id > has the status 200",
            "answer: sticky: create with the caller's id > session",
        ],
        "The protocol that moved sticky sessions does not come back, and these ran it or planted defects in it.": [
            "command: jepsen_like > sim > --mutant > may be sticky-denies-what-it-has",
            "command: jepsen_like > sim > --mutant > may be sticky-done-too-early",
            "command: jepsen_like > sim > --mutant > may be sticky-hands-over-unfrozen",
            "command: jepsen_like > sim > --mutant > may be sticky-serves-unasked",
            "command: jepsen_like > sim > --mutant > may be sticky-settles-unconfirmed",
            "command: jepsen_like > sim > --mutant > may be sticky-takes-back-unasked",
            "command: jepsen_like > test > --workload > may be sticky",
        ],
    },
}

# The exit statuses that test_callers.py finds changed when a released command meets a new cluster.
ACCEPTED_ENDINGS = {
    # These releases verify each backup that they save, which they cannot do at a protocol level above their own. They
    # keep the file, and fail with the advice to use the newer release. From 0.4.0 on the command succeeds.
    "4f510df": {"raftstore snapshot save saved.snap": 1},
    "c71e050": {"raftstore snapshot save saved.snap": 1},
}


def accepted_losses(release):
    return {line for lines in ACCEPTED.get(release.commit, {}).values() for line in lines}
