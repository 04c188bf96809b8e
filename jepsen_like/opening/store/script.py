"""All scenes of `test` in their order, with their rules and the faults that they need."""

from collections.abc import Collection

from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.opening import scenes
from jepsen_like.opening.scenes import Record, Scene, Turn
from jepsen_like.opening.store import audit, changes, disks, endings, moves, outages, restarts, sticky
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules

SHIM = "disk errors"  # the key under which a cluster says why its nodes have no shim. Counting syncs is no fault.
LOST_OWNER = (rules.LEASE, rules.DENY, rules.TERMINATE, rules.NEVER_TWO, rules.RACE)
EVERY_CHANGE = (rules.VERSION_STEP, rules.ONE_BINDING)

SCENES: list[Scene[Stage]] = [
    Scene(changes.strangers, (rules.ONLY_OWNER, rules.REASON, rules.NO_EFFECT)),
    Scene(changes.wrong_versions, (rules.VERSION_CHECKED, *EVERY_CHANGE)),
    Scene(changes.wrong_versions_while_detached, (rules.VERSION_CHECKED,)),
    Scene(changes.replays, (rules.REPLAY,)),
    Scene(changes.same_version, (rules.SERIAL,)),
    Scene(changes.one_request_at_two_nodes, (rules.RACE,)),
    Scene(changes.reads, (rules.FRESH_READ,)),
    Scene(changes.live_owner, (rules.FAILOVER,)),
    Scene(endings.tombstone, (rules.ENDED,)),
    Scene(endings.plain_renewals, (rules.RENEWAL,)),
    Scene(moves.round_trip, (rules.MOVE, rules.NEVER_TWO, rules.EPOCH, rules.VALUE)),
    Scene(moves.promises, (rules.PROMISE,)),
    Scene(audit.altered_trail, (rules.AUDIT_CHAIN,)),
    Scene(sticky.wrong_sticky_node, (rules.STICKY,)),
    Scene(endings.expiry, (rules.TTL,), turn=Turn.ALONE),
    Scene(endings.last_moments, (rules.TTL,), turn=Turn.ALONE),
    Scene(moves.frozen_session, (rules.FROZEN,), turn=Turn.ALONE),
    Scene(moves.drain, (rules.DRAIN,), turn=Turn.ALONE),
    Scene(disks.counted_syncs, (rules.SYNCED,), [SHIM], turn=Turn.ALONE),
    Scene(disks.slow_syncs, (rules.SYNC_FIRST,), ["disk"], turn=Turn.ALONE),
    Scene(
        outages.follower_cut_off,
        (rules.DEADLINE, rules.OUTCOME, rules.MINORITY, rules.FRESH_READ),
        ["partition"],
        turn=Turn.ALONE,
    ),
    Scene(outages.leader_alone, (rules.NO_EFFECT, rules.OUTCOME), ["partition"], turn=Turn.ALONE),
    Scene(outages.leader_cut_off, (*LOST_OWNER, rules.MINORITY, rules.FAIL_CLOSED), ["partition"], turn=Turn.ALONE),
    Scene(outages.owner_paused, LOST_OWNER, ["pause"], turn=Turn.ALONE),
    Scene(restarts.owner_shuts_down, (rules.PROMISE, rules.TERMINATE), ["leader"], turn=Turn.ALONE),
    Scene(disks.failing_disks, (rules.FAILED_WRITE,), ["disk"], turn=Turn.ALONE),
    Scene(disks.partial_writes, (rules.PARTIAL_WRITE,), ["disk"], turn=Turn.ALONE),
    Scene(restarts.all_killed, (rules.CRASH,), ["kill"], turn=Turn.ALONE),
    Scene(audit.whole_trail, (rules.AUDIT_CHANGE, rules.AUDIT_REFUSAL, rules.MOVE), turn=Turn.ALONE),
    Scene(restarts.no_exits, (rules.STAYS_UP,), turn=Turn.LAST),
]


def skip(why: str, record: Record) -> None:
    """Record why a run has no opening."""
    scenes.announce(*scenes.select(SCENES, lambda _scene: why), record)


async def play(
    cluster: FaultyCluster, faults: Collection[str], played: set[str], record: Record, began_s: float
) -> None:
    """Play the scenes that need only these requested `faults`, except those that an earlier run has `played`.

    This adds the names of its scenes to `played`. `began_s` is as for `scenes.play`.
    """

    def why_not(scene: Scene[Stage]) -> str:
        for need in scene.needs:
            if need != SHIM and need not in faults:
                return f"it needs --nemesis {need}"
            if need in cluster.unavailable:
                return cluster.unavailable[need]
            if need in (SHIM, "disk") and not cluster.has_loaded_shims():
                return "the nodes could not preload the library that watches their disks; TMPDIR must allow programs"
        return "an earlier run has tried it" if scene.name in played else ""

    chosen, left_out = scenes.select(SCENES, why_not)
    played.update(scene.name for scene in chosen)
    scenes.announce(chosen, left_out, record)
    stage = Stage(cluster)
    try:
        await scenes.play(chosen, stage, stage.settle, record, began_s)
    finally:
        await stage.close()
