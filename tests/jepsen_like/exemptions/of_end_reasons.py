"""The border of the check of what a handle says about its end."""

from jepsen_like.sim.hosts import end_watch
from jepsen_like.sim.hosts.end_watch import EndWatch, Told
from raftstore.core.hand_over_messages import HandOverRequest
from tests.jepsen_like.exemptions.border import Border, case
from tests.jepsen_like.exemptions.fakes import Fake, FakeWorld, process_in, returning


@case
def login_told_as_a_roam(*, is_at_level_6):
    world = FakeWorld()
    process, watch, request = process_in(world), EndWatch(world), HandOverRequest("s")
    process.runtime.machine.cluster_map = Fake(public_address=returning(None))
    watch._logins[end_watch._key("n2", request)] = is_at_level_6
    departure = Fake(askers={"n2": Fake(node_id="n2", request=request)})
    return Told("MOVED", False, "ROAM", "n2") not in watch._expected_of_askers(process, departure)


BORDERS = [
    Border(
        EndWatch._expected_of_askers,
        "any(logins)",
        quoting="Below protocol level 6",
        inside=login_told_as_a_roam(is_at_level_6=False),
        outside=[login_told_as_a_roam(is_at_level_6=True)],
    ),
]
