"""The login and reconnect of first_steps.py, for a threaded program: every call blocks until it is done."""

from concurrent.futures import Executor, ThreadPoolExecutor

from raftstore import Binding, BlockingSessionHandle, BlockingSessionHost, blocking_local_cluster

WIFI = Binding("tunnel-1", "udp", "198.51.100.7:51820")  # the connection over which the client's packets arrive
MOBILE = Binding("tunnel-2", "udp", "203.0.113.9:4500")


def handle_packet(handle: BlockingSessionHandle) -> str:
    """Decide what to do with one packet. Any thread may check a handle, and the check never blocks."""
    verdict = f"forwards it under epoch {handle.epoch}" if handle.is_live else f"drops it ({handle.reason})"
    return f"{handle.binding.transport_id} {verdict}"


def send_packets(workers: Executor, *handles: BlockingSessionHandle) -> None:
    """Send one packet over each connection. Worker threads handle them at the same time."""
    print("a packet for alice: " + ", ".join(workers.map(handle_packet, handles)))


def on_release(handle: BlockingSessionHandle) -> None:
    """Clean up after a connection. This runs on a thread for callbacks, and may block for up to three seconds."""
    print(f"{handle.binding.transport_id} is released")


def main() -> None:
    with blocking_local_cluster(3) as nodes, ThreadPoolExecutor() as workers:
        vpn1 = BlockingSessionHost(nodes["vpn-1"], on_release=on_release, release_veto=False)
        vpn2 = BlockingSessionHost(nodes["vpn-2"], on_release=on_release, release_veto=False)

        # A login replaces any earlier session of alice, so first prove that the request is authentic and fresh.
        first = vpn1.login("alice", binding=WIFI, value=b"a new key, sealed")
        send_packets(workers, first)

        # vpn-2 verifies her request with `session.value`. Leaving the block detaches her, and she may reconnect.
        session = vpn2.get("alice")
        with vpn2.reconnect(session, binding=MOBILE, counter=1) as second:
            send_packets(workers, first, second)
        send_packets(workers, first, second)


if __name__ == "__main__":
    main()
