"""The rows of the benchmark: what happens when, and what the clients do meanwhile."""

from collections.abc import Sequence
from dataclasses import dataclass

from jepsen_like.tunnel.losses.clients import NOBODY, RESOLVER, SEND_EVERY_S, SINK, TrafficPattern
from jepsen_like.tunnel.losses.disturbances import (
    Disturbance,
    announces_slowly,
    cannot_announce,
    crashes,
    forwards_nothing,
    gets_no_udp,
    hiccups,
    holder,
    loses_holder_and_server,
    loses_inner,
    loses_outer,
    loses_power,
    loses_udp_with_holder,
    memory_pressure,
    nightly_job,
    pauses,
    server_leaves,
    server_returns,
    standby,
    witness,
    witness_is_far,
)
from jepsen_like.tunnel.losses.network import INNER
from jepsen_like.tunnel.losses.sites import Layout

Step = tuple[float, Disturbance]  # and when it happens, in seconds since the start of the row

ACTIVE = (TrafficPattern(),) * 3
# WireGuard misses a peer only if it has sent the last packet itself. With `ACTIVE` clients that is a matter of chance.
SERVER_SENDS_LAST = (TrafficPattern(tcp_every_s=0),) * 3
CLIENTS_SEND_LAST = (TrafficPattern(tcp_every_s=SEND_EVERY_S),) * 3  # They acknowledge each reply.
IDLE = (TrafficPattern(wakes_s=30),) * 3
LATE = (TrafficPattern(wakes_s=30, is_late=True),) * 3
RESOLVING = (TrafficPattern(also_sends_to=RESOLVER),) * 3
ONE_WAY = (TrafficPattern(wakes_s=45, also_sends_to=SINK),) * 3
ONE_CALLS_A_DEAD_HOST = (
    TrafficPattern(wakes_s=45, also_sends_to=NOBODY),
    TrafficPattern(wakes_s=45),
    TrafficPattern(wakes_s=45),
)
UPLOADING = TrafficPattern(uploads_every_s=10)
LEAVING = TrafficPattern(leaves_s=1)
LOGGING = TrafficPattern(wakes_s=110, also_sends_to=SINK)
LOGGING_AND_ASKING = TrafficPattern(wakes_s=110, also_sends_to=SINK, asks_every_s=20)

USUAL = Layout()
HEALTH_ADDRESS = Layout(has_health_address=True)
RAFT_INSIDE = Layout(raft_side=INNER)  # so that a fault of the outer link leaves the node in the cluster
STANDBY_LEADS = Layout(has_health_address=True, standby_leads=True)
ROUTED = Layout(is_routed=True)
SMALL_MACHINES = Layout(has_small_machines=True)

THEN_PAUSE: Step = (20, holder(pauses))  # By then the probes have noticed the first fault.
SLOW_ANNOUNCEMENTS: list[Step] = [(0, holder(announces_slowly)), (0, standby(announces_slowly))]
FAILING_ANNOUNCEMENTS: list[Step] = [(0, holder(cannot_announce)), (0, standby(cannot_announce))]


@dataclass(frozen=True)
class Row:
    """One experiment. Its `steps` are in chronological order."""

    name: str
    what: str
    steps: Sequence[Step]
    clients: Sequence[TrafficPattern] = ACTIVE
    layout: Layout = USUAL
    watch_s: float = 45


# fmt: off
_ROWS = [
    # --- a busy, ordinary site ---
    Row("nightly-job", "A backup with eight jobs runs on each small machine.",
        [(0, nightly_job)], ACTIVE, SMALL_MACHINES, watch_s=40),
    Row("memory-pressure", "A program takes the memory of each small machine.",
        [(0, memory_pressure)], ACTIVE, SMALL_MACHINES, watch_s=40),
    Row("holder-hiccup", "The holder's node pauses for 1 s.",
        [(0, holder(hiccups))], watch_s=15),
    Row("standby-hiccup", "The standby's node pauses for 1 s.",
        [(0, standby(hiccups))], watch_s=15),
    Row("witness-hiccup", "The witness pauses for 1 s.",
        [(0, witness(hiccups))], watch_s=15),
    Row("witness-far", "The witness is 120 ms away, with 1 % loss.",
        [(0, witness_is_far)], watch_s=40),
    Row("witness-far-off", "The same, and the holder loses power after 10 s.",
        [(0, witness_is_far), (10, holder(loses_power))], watch_s=40),

    # --- faults of the holder ---
    Row("holder-off", "The holder loses power.",
        [(0, holder(loses_power))]),
    Row("holder-pause", "The holder's node pauses.",
        [(0, holder(pauses))]),
    Row("holder-crash-loop", "The holder's node crashes every 20 s.",
        [(at_s, holder(crashes)) for at_s in range(0, 80, 20)], watch_s=80),
    Row("holder-forward", "The holder forwards nothing.",
        [(0, holder(forwards_nothing))]),
    Row("holder-forward-resolver", "The same, but its resolver still answers.",
        [(0, holder(forwards_nothing))], RESOLVING),
    Row("holder-forward-idle", "The same, with idle clients.",
        [(0, holder(forwards_nothing))], IDLE, watch_s=70),
    Row("holder-inner", "The holder's inner link drops all packets.",
        [(0, holder(loses_inner))]),
    Row("holder-udp", "No UDP reaches the holder, which has sent the last packet to its clients.",
        [(0, holder(gets_no_udp))], SERVER_SENDS_LAST),
    Row("holder-udp-acknowledged", "The same, but each client has sent the last packet.",
        [(0, holder(gets_no_udp))], CLIENTS_SEND_LAST),
    Row("holder-udp-late", "The same, with late clients.",
        [(0, holder(gets_no_udp))], LATE, watch_s=70),

    # --- faults of the standby alone ---
    Row("standby-inner", "The standby's inner link drops all packets.",
        [(0, standby(loses_inner))]),
    Row("standby-inner-pause", "The same with `health_address`, and the holder pauses.",
        [(0, standby(loses_inner)), THEN_PAUSE], ACTIVE, HEALTH_ADDRESS, watch_s=65),
    Row("standby-forward-pause", "The standby forwards nothing, and the holder pauses.",
        [(0, standby(forwards_nothing)), THEN_PAUSE], watch_s=65),
    Row("standby-outer-pause", "The standby's outer link drops all packets, and the holder pauses.",
        [(0, standby(loses_outer)), THEN_PAUSE], ACTIVE, RAFT_INSIDE, watch_s=65),
    Row("standby-udp-pause-idle", "No UDP reaches the standby, and the holder pauses. Clients are idle.",
        [(0, standby(gets_no_udp)), THEN_PAUSE], IDLE, watch_s=75),
    Row("standby-udp-pause-late", "The same, with late clients.",
        [(0, standby(gets_no_udp)), THEN_PAUSE], LATE, watch_s=75),

    # --- faults between the two ---
    Row("between-udp", "No UDP passes between the gateways.",
        [(0, standby(loses_udp_with_holder))]),
    Row("between-udp-pause", "The same, and the holder pauses.",
        [(0, standby(loses_udp_with_holder)), THEN_PAUSE], watch_s=65),
    Row("between-racks", "The standby leads, and loses the holder and the server.",
        [(0, standby(loses_holder_and_server))], ACTIVE, STANDBY_LEADS),

    # --- faults that no move can cure ---
    Row("server-outage", "The server is down for 20 s.",
        [(0, server_leaves), (20, server_returns)], watch_s=55),
    Row("one-way", "Clients send, and the server never answers.",
        [], ONE_WAY, watch_s=50),
    Row("dead-host", "One client talks to a dead host, and the others are idle.",
        [], ONE_CALLS_A_DEAD_HOST, watch_s=50),

    # --- no fault at all, with a few clients and with enough for a trial ---
    *(Row(f"uploads-{count}", f"{count} clients upload full-size packets every 10 s.",
        [], (UPLOADING,) * count, watch_s=50) for count in (3, 12)),
    *(Row(f"users-leave-{count}", f"All {count} users leave while the server sends to them.",
        [], (LEAVING,) * count, watch_s=90) for count in (3, 12)),
    *(Row(f"one-way-replies-{count}", f"{count} clients send one way, and one gets a reply every 20 s.",
        [], (LOGGING_AND_ASKING, *(LOGGING,) * (count - 1)), watch_s=115) for count in (3, 12)),

    # --- announce programs ---
    Row("announce-slow-off", "Announcing takes 60 s, and the holder loses power.",
        [*SLOW_ANNOUNCEMENTS, (0, holder(loses_power))], ACTIVE, ROUTED, watch_s=90),
    Row("announce-slow-pause", "Announcing takes 60 s, and the holder pauses.",
        [*SLOW_ANNOUNCEMENTS, (0, holder(pauses))], ACTIVE, ROUTED, watch_s=100),
    Row("announce-fails-pause", "Announcing fails everywhere, and the holder pauses.",
        [*FAILING_ANNOUNCEMENTS, (0, holder(pauses))], ACTIVE, ROUTED),
]
# fmt: on
ROWS = {row.name: row for row in _ROWS}
