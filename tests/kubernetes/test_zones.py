"""The real scheduler places the manifest's pods on machines that exist only as objects of the API."""

import json

import pytest
import yaml

from raftstore import deploy
from raftstore.testing.waiting import wait_until
from tests.kubernetes.cluster import PATIENCE_S, POLL_S

pytestmark = pytest.mark.real_clock

# The zone and the CPUs of each machine. The scheduler favors those with the most room.
MACHINES = {"a1": ("a", 64), "a2": ("a", 64), "a3": ("a", 64), "b1": ("b", 1), "c1": ("c", 1)}


def machine(name, zone, cpus):
    labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone, "imaginary": "yes"}
    status = {"capacity": {"cpu": cpus, "memory": f"{cpus}Gi", "pods": 10}}
    return {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": status}


def create(cluster, path, objects):
    path.write_text(yaml.safe_dump_all(objects))
    cluster.type(f"kubectl create --namespace zones -f {path}")


def test_the_pods_prefer_separate_zones_to_larger_machines(cluster, tmp_path):
    *_, stateful_set = yaml.safe_load_all(deploy.text("kubernetes/embedded.yaml"))
    del stateful_set["spec"]["volumeClaimTemplates"]
    pod = stateful_set["spec"]["template"]["spec"]
    pod["volumes"].append({"name": "data", "emptyDir": {}})
    pod |= {"nodeSelector": {"imaginary": "yes"}, "tolerations": [{"operator": "Exists"}]}  # They never become ready.
    cluster.type("kubectl create namespace zones")
    create(cluster, tmp_path / "machines.yaml", [machine(name, *rest) for name, rest in MACHINES.items()])
    create(cluster, tmp_path / "vpn.yaml", [stateful_set])

    def zones():
        pods = json.loads(cluster.type("kubectl get pods --namespace zones --output json"))["items"]
        found = sorted(MACHINES[pod["spec"]["nodeName"]][0] for pod in pods if "nodeName" in pod["spec"])
        return len(found) == stateful_set["spec"]["replicas"] and found

    assert wait_until(zones, within_s=PATIENCE_S, poll_s=POLL_S) == ["a", "b", "c"]
