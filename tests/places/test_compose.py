"""What the Compose files must say. test_docker.py runs them."""

import pytest
import yaml

from tests.wireguard.documented import ROOT

PAGE = (ROOT / "docs/operate/containers.md").read_text()
ROLES = ("gateway", "node")


def read(name):
    return yaml.safe_load((ROOT / "deploy" / name).read_text())


@pytest.mark.parametrize("role", ROLES)
def test_the_file_of_a_role_has_one_service_without_a_profile(role):
    """`docker compose down` ignores a service that has a profile."""
    services = read(f"compose.{role}.yaml")["services"]
    assert list(services) == [role] and "profiles" not in services[role]


@pytest.mark.parametrize("role", ROLES)
def test_the_data_stays_in_the_volume_raftstore_data(role):
    """With another name of the project or of the volume, a new copy of the file would start an empty node."""
    file = read(f"compose.{role}.yaml")
    assert (file["name"], file["volumes"]) == ("raftstore", {"data": None})
    assert "data:/var/lib/raftstore" in file["services"][role]["volumes"]


def test_a_gateway_gets_what_the_podman_recipe_gives_it():
    """Docker's option for writable sysctls has another name, and it needs no seccomp profile."""
    gateway = read("compose.gateway.yaml")["services"]["gateway"]
    assert f"--cap-add {','.join(gateway['cap_add'])} " in PAGE
    assert "--security-opt unmask=/proc/sys --security-opt apparmor=unconfined \\" in PAGE
    assert {"systempaths=unconfined", "apparmor=unconfined"} < set(gateway["security_opt"])
    assert [secret["target"] for secret in gateway["secrets"]] == [gateway["environment"]["RAFTSTORE_BUNDLE"]]


def test_the_oldest_docker_is_stated_with_the_error_of_an_older_one():
    for text in (PAGE, (ROOT / "deploy/compose.gateway.yaml").read_text()):
        assert "Docker 26.1 or later" in text and 'unknown capability: "CAP_BPF"' in text


def test_the_image_can_read_the_rules_of_ufw():
    """`nft` does not show what their conntrack matches accept, so the gateway would notice no fault."""
    assert " iptables " in (ROOT / "deploy/Containerfile").read_text().partition("AS build")[0].partition("RUN")[2]
