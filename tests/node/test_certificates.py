"""A node reports when its certificate expires, wherever an operator may look."""

from raftstore import local_cluster


async def test_a_node_reports_when_its_certificate_expires() -> None:
    """The status and the readiness check have the date."""
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        end, status = node.certificates.checked.end, node.status()
        assert status["certificate_end_ms"] == end.timestamp() * 1_000
        assert status["certificate_renew_ms"] == status["certificate_end_ms"] - 30 * 86_400_000
        assert status["authority_renew_ms"] == status["certificate_renew_ms"] and status["link_problems"] == []
        assert status["authorities"] == [status["authority"]]
        assert ("certificate", True, f"expires on {end:%Y-%m-%d}") in node.ready()


async def test_a_node_reports_a_list_that_powershell_has_appended_to() -> None:
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        node.config.ca_path.with_name("revoked").write_bytes(b"alice\n" + "bob\r\n".encode("utf-16-le"))
        node._call(lambda _: node.certificates.look_again())
        status = node.status()
        (problem,) = status["revoked_problems"]
        assert status["revoked"] == ["alice", "bob"] and "revoked: line 2: " in problem and "as UTF-8" in problem


async def test_a_node_reports_revoked_names_and_ambiguous_lines(caplog) -> None:
    with caplog.at_level("INFO", "raftstore.transport"):
        async with local_cluster(1) as nodes:
            node = nodes["vpn-1"]
            node.config.ca_path.with_name("revoked").write_text("alice, bob\n")
            node._call(lambda _: node.certificates.look_again())
            status = node.status()
            (problem,) = status["revoked_problems"]
            assert status["revoked"] == ["alice", "bob"] and "revoked: line 1: " in problem
            assert problem in caplog.text and "refuses the revoked certificates of alice, bob" in caplog.text
