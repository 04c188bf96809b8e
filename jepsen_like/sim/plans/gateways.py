"""What a seed determines about its gateways: their kind and mode, the number of clients, and whether it is calm.

In a calm run, no kernel, program or disk fails. There is only routine work, and minor faults that must not break any
client's tunnel (`faults/gateway.py`). Other runs have so many faults that almost any loss of service has a cause.

Each node is a production `Gateway` or `Hook` in front of a simulated kernel, which keeps forwarding when the process is
killed. In every other run one of them has no gate. There are four kinds of run:

- **Under all faults,** clients are constantly added, moved and removed, while kernels and programs fail and hang too.
- **In a calm run,** up to 400 clients go through drains, mass removals, short outages and a nearly full disk. Almost
  nothing excuses a loss of service.
- **With a common fault,** the run is calm, but a check, the programs, the links, the disks or the cloud fail at all
  gateways at once.
- **With a hidden fault,** the run is calm, but a gateway receives nothing or forwards nothing, a probe fails or is
  disputed, or the servers are down.

In `floating` mode a simulated cloud moves the virtual IP, and its requests fail, hang and take effect late. In
`balanced` a load balancer checks `/readyz` and re-hashes, while attackers forge and replay packets. Clients perform
handshakes as WireGuard clients do.

In four of five runs in `floating`, the gateways measure whether their clients get answers. Each trial and each return
of the virtual IP then needs a cause, and the address must settle. The other runs cover data paths that measure nothing.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from jepsen_like.sim.plans.plan import Moment, Plan
from raftstore.config.tables import BALANCED, FLOATING, GATEWAY_LEASE_MS, GATEWAY_TIMING, MODES, SHARED

STREAM = "gateways 67"  # This name keeps the pinned seeds ordinary runs.
MODE_STREAM = "mode 1017612"  # This name keeps those seeds in the `shared` mode.
DRAIN_STREAM = "drains 5"  # This name keeps the plain drains of those seeds.
VARIED_DRAINS = 0.5  # the share of seeds in which operators also force drains, undo them, and do not wait
AILMENT_STREAM = "ailments 710"  # This name keeps those seeds free of ailments.
AILING = 0.25  # the share of seeds without hooks whose faults hit all gateways at the same time
KEEPS_VOTES = 0.5  # the share of the remaining seeds without hooks in which gateways resign instead of stopping
HOOKED = 0.3  # the share of seeds with all faults in which the nodes run `Hook`; so do half of the calm ones
CALM = 0.4  # the share of calm seeds
CLIENTS = {20: 50, 200: 40, 400: 10}  # the number of clients in a calm run, and the percentage of such runs
SCENES = ("removals", "outage", "drains", "short_for_good")
SCENES_OF_TABLE = (*SCENES, "haste", "stray")
SCENES_OF_HOOK = (*SCENES, "late_return", "abandon", "stranded")
VANISHING = 0.5  # the share of seeds in which the clients that return late have not been detached
OF_MODE = {  # client-facing faults: scenes in calm runs, and additional faults in the others
    SHARED: (),
    FLOATING: ("silence", "roaming", "blackout", "moves", "late_request", "refused_holder", "refused_for_good"),
    BALANCED: ("silence", "roaming", "blackout", "rehash", "strangers", "sick"),
}
# The first scene of a run with ailments, and what may happen during it. A gateway cannot know whether its programs or
# the cloud would work for it until it has given up its clients, so the two never fail together.
AT_ONE = ("cut_cable", "program_fails", "restarts")
BESIDE = ("outage", "newcomers")
AILMENTS = {
    "false_alarms": AT_ONE + BESIDE,
    "programs_fail": ("cut_cable", "restarts", *BESIDE),
    "links_down": AT_ONE + BESIDE,
    "disks_short": ("cut_cable", "program_fails", "restarts", "outage"),
    "program_fails": ("restarts", *BESIDE),
    "busy": (),
    "cloud_down": ("restarts", *BESIDE),
}
# The same for faults that are detected through clients and probes. In `balanced`, the other gateways fetch too many of
# the clients that are moved to a deaf one.
OF_EVIDENCE = {
    "deaf_holder": ("newcomers",),
    "clients_leave": ("restarts", "outage"),
    "closed_port": ("restarts", *BESIDE),
    "false_probe": ("restarts", *BESIDE),
}
EVIDENCE_STREAM = "evidence 1"  # This name keeps the scenes of the pinned seeds with ailments.
ABOUT_EVIDENCE = 0.35  # their share of the seeds with ailments
# The same for gateways that receive client packets but may not serve them. The second table requires the virtual IP to
# follow client traffic.
OF_FORWARDING: dict[str, tuple[str, ...]] = {
    "no_forwarding": ("restarts", *BESIDE),
    "servers_down": ("restarts", *BESIDE),
    "dispute": ("restarts", *BESIDE),
}
OF_CHOICE: dict[str, tuple[str, ...]] = {
    "black_hole": ("restarts", *BESIDE),
    "broken_standbys": ("holder_pauses", "restarts", "newcomers"),
    "dispute": ("holder_pauses", "restarts", *BESIDE),
    "cloud_down": ("holder_pauses", "newcomers"),
}
FORWARDING_STREAM = "forwarding 18"  # This name keeps the scenes of the pinned seeds with ailments.
ABOUT_FORWARDING = 0.4  # their share of the seeds with ailments
MEASURED = 0.8  # the share of `floating` seeds whose gateways measure client traffic
AILMENTS_AT_MS = (16_000, 19_000, 23_000)  # By then the gateways have been healthy long enough to get clients.
AILING_CLIENTS = 20
MODE_FAULT_EVERY_MS = (3_000, 6_000, 15_000)  # mean intervals, in three kinds of run with all faults
AS_IF_MANY = 0.5  # the share of seeds in which `Gateway` treats its few clients as it would treat thousands
BOUNDS = {
    "raftstore.gateway.reconciler.SWEEP_CLIENTS_MIN": (1,),
    "raftstore.gateway.reconciler.REPAIRS_PER_TURN": (1, 3),
    "raftstore.ownership.table_journal.JOURNAL_CHANGES_MAX": (1, 1_024),
}
SCENES_AT_MS = (7_000, 15_000, 23_000)
CALM_MS = 32_000
CALM_OPS = 40
FAR_US = 15_000  # between data centers in one country
KERNEL_MS = (20, 50, 200, 200)
PROGRAM_MS = (200, 600, 1_200)
USUAL_PROGRAM_MS = 300  # in runs with all faults


def with_gateways(plan: Plan, mode: str | None = None) -> Plan:
    """Return the plan with the choices that apply only to runs with gateways.

    `mode` overrides the seed's choice. `Hook` supports only `shared`, so any other mode rules it out.
    """
    # Gateways use the longest TTL allowed, and a run must exercise renewals.
    plan = replace(plan, sessions=plan.sessions | {"ttl_max_ms": plan.sessions["ttl_default_ms"]})
    chosen = _with_kind(plan, mode)
    rng = Random(f"bounds of gateways:{plan.seed}")
    if chosen.has_hooks or rng.random() >= AS_IF_MANY:
        return chosen
    return replace(chosen, bounds={**chosen.bounds, **{name: rng.choice(values) for name, values in BOUNDS.items()}})


def with_gateway_timing(plan: Plan) -> Plan:
    """Return the plan with the gateways' logged lease. Its programs release their clients in time.

    Allowed by `Gateway.release`: "It must finish within about two thirds of `timing.lease_ttl_ms`, even when many
    clients are removed at once."
    """
    change_ms = min(plan.change_ms, GATEWAY_LEASE_MS * 2 // 3)
    return replace(plan, timing={**plan.timing, **GATEWAY_TIMING}, change_ms=change_ms)


def varies_drains(seed: int) -> bool:
    """Whether the operators of this seed do more than drain and restart a node."""
    return Random(f"{DRAIN_STREAM}:{seed}").random() < VARIED_DRAINS


def _drain_scene(seed: int, *, has_hooks: bool) -> str:
    if not varies_drains(seed):
        return "drains"
    return "undone_drain" if has_hooks else Random(f"scene of drains:{seed}").choice(("undone_drain", "hasty_drain"))


def _with_kind(plan: Plan, mode: str | None) -> Plan:
    rng = Random(f"{STREAM}:{plan.seed}")
    is_calm = rng.random() < CALM
    has_hooks = rng.random() < (0.5 if is_calm else HOOKED) and mode in (None, SHARED)
    if not has_hooks:
        plan = replace(plan, mode=mode or Random(f"{MODE_STREAM}:{plan.seed}").choice(MODES))
        plan = replace(plan, measures_traffic=Random(f"traffic:{plan.seed}").random() < MEASURED)
        ailing = Random(f"{AILMENT_STREAM}:{plan.seed}")
        if ailing.random() < AILING:
            return with_ailments(plan, rng, _ailing_scenes(ailing, plan))
        plan = replace(plan, keeps_votes=ailing.random() < KEEPS_VOTES)
    if is_calm:
        scenes = rng.sample(SCENES_OF_HOOK if has_hooks else SCENES_OF_TABLE + OF_MODE[plan.mode], len(SCENES_AT_MS))
        scenes.sort(key=lambda scene: scene not in ("short_for_good", "late_return"))  # They show when sessions expire.
        scenes = [_drain_scene(plan.seed, has_hooks=has_hooks) if scene == "drains" else scene for scene in scenes]
        if Random(f"scene of returns:{plan.seed}").random() < VANISHING:
            scenes = ["vanishing" if scene == "late_return" else scene for scene in scenes]
        return calm(plan, rng, scenes, has_hooks=has_hooks)
    if has_hooks:
        return replace(plan, has_hooks=True, change_ms=USUAL_PROGRAM_MS, takeover=rng.choice(("auto", "manual")))
    return _with_faults_of_mode(plan) if plan.has_fetching else plan


def _ailing_scenes(rng: Random, plan: Plan) -> list[str]:
    scenes = AILMENTS | OF_EVIDENCE
    if Random(f"{FORWARDING_STREAM}:{plan.seed}").random() < ABOUT_FORWARDING:
        scenes = OF_FORWARDING | OF_CHOICE if plan.mode == FLOATING and plan.measures_traffic else OF_FORWARDING
        first = rng.choice(list(scenes))
    elif Random(f"{EVIDENCE_STREAM}:{plan.seed}").random() < ABOUT_EVIDENCE:
        first = rng.choice([scene for scene in OF_EVIDENCE if scene != "deaf_holder" or plan.mode != BALANCED])
    else:
        first = rng.choice([scene for scene in AILMENTS if scene != "cloud_down" or plan.mode == FLOATING])
    others = scenes[first] + (("rehash",) if plan.mode == BALANCED else ())
    return [first, *rng.sample(others, min(len(others), len(AILMENTS_AT_MS) - 1))]


def with_ailments(plan: Plan, rng: Random, scenes: Sequence[str]) -> Plan:
    """Turn the plan into a calm run whose scenes are so close together that their faults overlap."""
    plan = calm(plan, rng, (), has_hooks=False)
    moments = [
        (at_ms, scene) for at_ms, scene in zip(AILMENTS_AT_MS, scenes, strict=False) if at_ms < plan.time_limit_ms
    ]
    faults = tuple(Moment(at_ms, scene, rng.getrandbits(40)) for at_ms, scene in moments)
    return replace(plan, has_ailments=True, keeps_votes=True, clients=AILING_CLIENTS, faults=faults)


def _with_faults_of_mode(plan: Plan) -> Plan:
    rng = Random(f"faults of the mode:{plan.seed}")
    kinds = [kind for kind in OF_MODE[plan.mode] if kind != "blackout" and rng.random() < 0.7] or ["roaming"]
    more = [
        Moment(rng.randint(2_000, plan.time_limit_ms), rng.choice(kinds), rng.getrandbits(40))
        for _ in range(plan.time_limit_ms // rng.choice(MODE_FAULT_EVERY_MS))
    ]
    return replace(plan, faults=tuple(sorted((*plan.faults, *more))))


def calm(plan: Plan, rng: Random, scenes: Sequence[str], *, has_hooks: bool) -> Plan:
    """Turn the plan into a calm run, with as many of these scenes as its time limit allows."""
    limit_ms = min(plan.time_limit_ms, CALM_MS)
    moments = [(at_ms, scene) for at_ms, scene in zip(SCENES_AT_MS, scenes, strict=False) if at_ms < limit_ms]
    ops_at_ms = sorted(rng.randint(limit_ms // 8, limit_ms) for _ in range(CALM_OPS if has_hooks else 0))
    timing = {
        "election_timeout_min_ms": 300,
        "election_timeout_max_ms": 600,
        "heartbeat_interval_ms": 75,
        "lease_ttl_ms": rng.choice((1_500, 3_000)),
        "op_timeout_ms": 2_000,
    }
    sessions = {
        "ttl_default_ms": 20_000,
        "ttl_max_ms": 20_000,
        "reattach_window_ms": 60_000,
        "freeze_timeout_ms": 4_000,
    }
    return replace(
        plan,
        size=3,
        time_limit_ms=limit_ms,
        is_calm=True,
        has_hooks=has_hooks,
        clients=rng.choices(list(CLIENTS), list(CLIENTS.values()))[0],
        change_ms=rng.choice(PROGRAM_MS if has_hooks else KERNEL_MS),
        takeover="manual" if "stranded" in scenes else "auto",
        timing=plan.timing | timing,
        sessions=plan.sessions | sessions,
        latency_us=FAR_US if "haste" in scenes else plan.latency_us,
        jitter_us=min(plan.jitter_us, 2_000),
        sync_max_ms=min(plan.sync_max_ms, 10),
        snapshot_every_entries=1_000,
        keep_entries=10_000,
        entry_bytes=16_384,
        gather_ms=0,
        bounds={},
        leaves_broken=False,
        is_upgraded=False,
        ops=tuple(Moment(at_ms, "op", rng.getrandbits(40)) for at_ms in ops_at_ms),
        faults=tuple(Moment(at_ms, scene, rng.getrandbits(40)) for at_ms, scene in moments),
    )
