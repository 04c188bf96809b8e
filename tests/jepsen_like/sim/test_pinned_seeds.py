"""Seeds that have failed once. Some have found a product fault, and the others were false alarms. .ci/deep runs both.

A seed's course changes with the code, so it can stop reaching its fault and still pass. Guard a new product fault with
a direct test or a planted defect instead. Drop a seed if it passes without its fix while such a guard fails.
"""

import pytest

from jepsen_like.sim.run import Options, run_seed

pytestmark = pytest.mark.slow

OPTIONS = {
    "mix": Options(),
    "host": Options(extras=("host",)),
    "short-stalls": Options(extras=("short-stalls",)),
    "overload": Options(extras=("overload",)),
    "host-stalls": Options(extras=("short-stalls", "host")),
    "workers": Options(extras=("workers",)),
    "varied-workers": Options(extras=("workers",)),
    "write-heavy-host": Options(extras=("host",)),
    "write-heavy-workers": Options(extras=("workers",)),
    "workers-and-stalls": Options(extras=("short-stalls", "workers")),
    "workers-and-clones": Options(extras=("workers", "clone")),
    "workers-and-claims": Options(extras=("workers", "claims")),
    "awkward-host": Options(extras=("host",)),
    "awkward-workers": Options(extras=("workers",)),
    "claims": Options(extras=("claims",)),
    "awkward-overload": Options(extras=("overload",)),
    "awkward-claims": Options(extras=("host", "claims")),
    "ends": Options(extras=("ends",)),
    "workers-and-ends": Options(extras=("workers", "ends")),
    "gateway": Options(workload="gateway"),
    "gateway-timing": Options(workload="gateway", has_gateway_timing=True),
    "balanced": Options(workload="gateway", mode="balanced"),
    "short-lease": Options(workload="gateway", has_gateway_timing=True, has_short_lease=True),
    "floating": Options(workload="gateway", mode="floating"),
}
# The step of planning that the seeds of these kinds have failed without.
LEFT_OUT = {
    "host": "with_varied_hosts",
    "host-stalls": "with_varied_hosts",
    "workers": "with_varied_hosts",
    "varied-workers": "with_heavy_writes",
}
# All other kinds have failed without these clients.
WITH_AWKWARD_CLIENTS = (
    "ends",
    "workers-and-ends",
    "awkward-host",
    "awkward-workers",
    "awkward-overload",
    "awkward-claims",
)
# The kind of run, its seed, and the fault that it guards against.
PRODUCT_FAULTS = (
    ("mix", 151890350, "A lease with the default terms let a new cluster have two owners."),
    ("mix", 120574758, "A state mismatch outlived its data directory, and kept the leader without a lease."),
    ("mix", 120574797, "`attach` stopped waiting for its turn when a timer fired early."),
    ("mix", 248929665, "`attach` reported an unknown outcome for a request that had become void."),
    ("short-stalls", 41928918, "`attach` gave up just before its deadline."),
    ("host", 540000058, "A last value was dropped when its write timed out, or overwritten by an earlier save."),
    ("overload", 770002008, "A worker's last value was lost while its confirmation was queued."),
    ("overload", 791233299, "A release that was confirmed at its timeout left the session without a handle."),
    ("varied-workers", 640000017, "An arrival that the node had refused was not offered again."),
    ("write-heavy-host", 732000073, "A reconnect that won a race and timed out left the session without a handle."),
    ("write-heavy-host", 841231052, "After a partition, an owner released a session for an expired request."),
    ("write-heavy-workers", 730000000, "A new handle missed a save that its predecessor had in flight."),
    ("write-heavy-workers", 730000008, "A handle's queued saves starved its later writes."),
    ("workers-and-stalls", 844231151, "After a veto, a session stayed bound but was neither served nor detached."),
    ("gateway", 8300021, "A client that reconnected during each release blocked a drain until it expired."),
    ("gateway", 8300331, "A client that reconnected during each release blocked a drain until it expired."),
    ("balanced", 7000002, "No gateway fetched clients while all disks were low on space."),
    ("balanced", 7000288, "A session expired while its repair waited for a hung data path."),
    ("balanced", 7000391, "A session expired while its repair waited for a hung data path."),
    ("balanced", 8200134, "A gateway fetched a client back with a proof that it had already used."),
    ("short-lease", 742000032, "A hook's gate advanced only with each poll, and not with each renewal."),
    ("floating", 4220140, "A stream of removals starved a standby's new clients."),
    ("floating", 4420040, "A client that was removed during a takeover kept its session."),
    ("mix", 161472133, "The cause is unknown, so it may have been in the product."),
    ("floating", 47, "The cause is unknown, so it may have been in the product."),
)
# The product was right in these runs, and the simulator or a checker was wrong.
FALSE_ALARMS = {
    "mix": (
        153, 643, 436356, 52063166, 104742197, 131150579, 164102403, 246704959, 510700159, 540000492, 46760792,
        229887900, 881200047,
    ),
    "host": (192485482, 540000302, 612290220, 612290401, 774092261),
    "overload": (2, 640000212),
    "awkward-overload": (943673307,),
    "host-stalls": (196273622,),
    "workers": (570083, 570105, 571000),
    "varied-workers": (710000154, 710000163, 710000205, 710000325, 710000326),
    "write-heavy-host": (733000368, 843231059),
    "write-heavy-workers": (732000212, 841231010, 842231015, 844231016, 759627271),
    "awkward-workers": (812189, 812191, 8200025, 8200039, 8200230, 8200236, 8300127),
    "awkward-host": (8200104, 8200124, 15798010, 356021008),
    "workers-and-stalls": (791231289,),
    "workers-and-clones": (733000008,),
    "workers-and-claims": (760000071,),
    "claims": (791233323, 913370055),
    "awkward-claims": (7121, 729658148),
    "ends": (280129044, 8200206, 9300052),
    "workers-and-ends": (280129165, 353886392, 8200088),
    "gateway": (
        1375, 1471, 1500, 1548, 8100832, 8100940, 8500751, 8500782, 11771691, 52063094, 100070037, 132287272,
        157998551, 227981007, 244290434, 831231340, 15798308, 943673467,
    ),
    "gateway-timing": (9000230,),
    "balanced": (7000354,),
    "short-lease": (4210232, 4210252, 4210264, 4210328, 4210403, 150732840),
}  # fmt: skip


def run_pinned(kind, seed):
    """Run a seed without the extras and steps that would change its course."""
    with pytest.MonkeyPatch.context() as patch:
        if kind not in WITH_AWKWARD_CLIENTS:
            patch.setattr("jepsen_like.sim.run.with_awkward_clients", lambda plan: plan)
        if kind in LEFT_OUT:
            patch.setattr(f"jepsen_like.sim.run.{LEFT_OUT[kind]}", lambda plan: plan)
        return run_seed(seed, OPTIONS[kind]._replace(extras=OPTIONS[kind].extras or ()))


@pytest.mark.parametrize(
    ("kind", "seed", "fault"), PRODUCT_FAULTS, ids=[f"{kind}-{seed}" for kind, seed, _ in PRODUCT_FAULTS]
)
def test_a_seed_that_found_a_product_fault_passes(kind, seed, fault):
    result = run_pinned(kind, seed)
    assert result.valid is True, f"{result.line()}\nIts original failure: {fault}"


@pytest.mark.parametrize(("kind", "seed"), [(kind, seed) for kind, seeds in FALSE_ALARMS.items() for seed in seeds])
def test_a_seed_that_raised_a_false_alarm_passes(kind, seed):
    result = run_pinned(kind, seed)
    assert result.valid is True, result.line()
