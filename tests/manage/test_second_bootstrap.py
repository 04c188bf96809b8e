"""The Job of kubernetes/bootstrap.yaml may run again after volumes were lost. It must not start a second cluster."""

import shutil

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("is_running", "status", "message"),
    [(True, 0, "already bootstrapped, so nothing was changed"), (False, 1, "CHANGE_REFUSED")],
    ids=["running", "down"],
)
@pytest.mark.parametrize("survivor", ["vpn-1", "vpn-3"])  # Only the first node writes a new cluster's map.
async def test_bootstrap_changes_nothing_while_one_node_has_data(running, survivor, is_running, status, message):
    async with running() as site:
        first = site.nodes[survivor].cluster_map()
        emptied = [node_id for node_id in site.nodes if node_id != survivor]
        await site.stop(*site.nodes)
        for node_id in emptied:
            shutil.rmtree(site.config_of(node_id).node(node_id).data_dir)
            await site.start(node_id)
        if is_running:
            await site.start(survivor)

        done = await site.type("bootstrap", "--timeout", "15s")

        assert (done.exit_code, message in done.output) == (status, True), done.output
        assert [site.nodes[node_id].status()["role"] for node_id in emptied] == ["new", "new"]
        if not is_running:
            await site.start(survivor)
        assert await site.nodes[survivor].bootstrap() == first  # It returns the map that the node has.
