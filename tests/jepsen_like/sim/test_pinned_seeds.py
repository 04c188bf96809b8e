"""Each of these seeds has failed once, so it runs for every change."""

import pytest

from jepsen_like.sim.run import Options, run_seed

pytestmark = pytest.mark.slow

OPTIONS = {
    "mix": Options(),
    "host": Options(extras=("host",), varies_hosts=False),
    "short-stalls": Options(extras=("short-stalls",)),
    "overload": Options(extras=("overload",)),
    "host-stalls": Options(extras=("short-stalls", "host"), varies_hosts=False),
    "workers": Options(extras=("workers",), varies_hosts=False),
    "varied-workers": Options(extras=("workers",), allows_heavy_writes=False),
    "write-heavy-host": Options(extras=("host",)),
    "write-heavy-workers": Options(extras=("workers",)),
    "workers-and-stalls": Options(extras=("short-stalls", "workers")),
    "workers-and-clones": Options(extras=("workers", "clone")),
    "workers-and-claims": Options(extras=("workers", "claims")),
    "claims": Options(extras=("claims",)),
    "old-level": Options(extras=("old-level",)),
    "gateway": Options(workload="gateway"),
    "gateway-timing": Options(workload="gateway", has_gateway_timing=True),
    "balanced": Options(workload="gateway", mode="balanced"),
    "short-lease": Options(workload="gateway", has_gateway_timing=True, has_short_lease=True),
    "floating": Options(workload="gateway", mode="floating"),
}
SEEDS = {
    "mix": (
        153, 643, 925, 1134, 436356, 52063166, 104742197, 120574758, 120574797, 131150579, 131150580, 151890350,
        161472133, 164102403, 246704959, 510700159, 510700364, 540000492, 46760792, 229887900, 248929665,
        881200047,
    ),
    "host": (192485482, 260716397, 260716456, 540000007, 540000058, 540000302, 540000347, 612290220, 612290401),
    "short-stalls": (41928918,),
    "overload": (2, 640000212, 770002008, 791233299),
    "host-stalls": (196273622,),
    "workers": (570024, 570083, 570105, 571000, 612310151),
    "varied-workers": (602, 640000017, 640000129, 710000154, 710000163, 710000190, 710000205, 710000325, 710000326),
    "write-heavy-host": (732000073, 732000140, 733000368, 841231052, 843231059),
    "write-heavy-workers": (730000000, 730000008, 732000212, 841231009, 841231010, 842231015, 844231016),
    "workers-and-stalls": (791231289, 844231151),
    "workers-and-clones": (733000008,),
    "workers-and-claims": (760000071,),
    "claims": (791233323,),
    "old-level": (920028, 130283147),
    "gateway": (
        1375, 1471, 1500, 1548, 1677, 8100369, 8100832, 8100940, 8300021, 8300331, 8500751, 8500782,
        11771691, 52063094, 100070037, 132287272, 157998551, 227981007, 244290434, 831231340,
    ),
    "gateway-timing": (9000230,),
    "balanced": (119, 7000002, 7000288, 7000354, 7000391, 8200134),
    "short-lease": (4210232, 4210252, 4210264, 4210328, 4210403, 4310264, 150732840, 742000032),
    "floating": (47, 4220140, 4420040),
}  # fmt: skip


@pytest.mark.parametrize(("kind", "seed"), [(kind, seed) for kind, seeds in SEEDS.items() for seed in seeds])
def test_a_seed_that_has_failed_once_passes(kind, seed):
    """Extras would change the course of a seed that has failed without them."""
    result = run_seed(seed, OPTIONS[kind]._replace(extras=OPTIONS[kind].extras or ()))
    assert result.valid is True, result.line()


@pytest.mark.plain
def test_seed_510700364_still_has_its_late_renewal():
    assert "fenced" in dict(run_seed(510700364, Options(mutant="late-renewal-unreported")).found)
