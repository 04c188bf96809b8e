"""What can be said of the manifests without Kubernetes. tests/kubernetes runs them."""

import re

import pytest
import yaml

from raftstore import ClusterConfig, deploy
from tests.support.fake_cluster import cli
from tests.support.sources import ROOT

MANIFESTS = {
    name.removeprefix("kubernetes/").removesuffix(".yaml"): {
        document["kind"]: document for document in yaml.safe_load_all(deploy.text(name))
    }
    for name in deploy.FILES
    if name.startswith("kubernetes/")
}
SHAPES = ["embedded", "workers"]
PAGE = (ROOT / "docs/operate/kubernetes.md").read_text()


def pod_of(name):
    documents = MANIFESTS[name]
    if "Pod" in documents:
        return documents["Pod"]["spec"]
    return (documents.get("Job") or documents["StatefulSet"])["spec"]["template"]["spec"]


def containers_of(name):
    return [*pod_of(name).get("initContainers", ()), *pod_of(name)["containers"]]


@pytest.mark.parametrize("name", MANIFESTS)
def test_each_pod_is_restricted(name):
    pod = pod_of(name)
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert pod["automountServiceAccountToken"] is False
    assert {key for volume in pod["volumes"] for key in volume} <= {
        "name",
        "secret",
        "emptyDir",
        "persistentVolumeClaim",
    }
    confined = {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}}
    for container in containers_of(name):
        assert container["securityContext"] == confined


@pytest.mark.parametrize("name", MANIFESTS)
def test_no_image_is_pulled_before_the_user_has_named_a_registry(name):
    assert {container["image"].partition("/")[0] for container in containers_of(name)} == {"registry.example"}


@pytest.mark.parametrize("shape", SHAPES)
def test_the_file_that_is_applied_again_cannot_bootstrap(shape):
    assert set(MANIFESTS[shape]) == {"Service", "PodDisruptionBudget", "StatefulSet"}
    assert [volume["secret"]["secretName"] for volume in pod_of(shape)["volumes"] if "secret" in volume] == ["vpn"]


@pytest.mark.parametrize("shape", SHAPES)
def test_a_pod_mounts_only_its_own_bundle(shape):
    mounts = [mount for container in containers_of(shape) for mount in container["volumeMounts"]]
    assert [mount.get("subPathExpr") for mount in mounts if mount["name"] == "bundles"] == ["$(NODE_ID).bundle"]


@pytest.mark.parametrize("shape", SHAPES)
def test_the_next_pod_stops_only_after_the_node_has_settled(shape):
    [node] = [container for container in containers_of(shape) if "livenessProbe" in container]
    assert node["readinessProbe"]["httpGet"] == {"path": "/settledz", "port": 7600}
    assert node["livenessProbe"]["httpGet"] == {"path": "/livez", "port": 7600}
    assert "startupProbe" not in node
    assert MANIFESTS[shape]["PodDisruptionBudget"]["spec"]["maxUnavailable"] == 1


@pytest.mark.parametrize("shape", SHAPES)
def test_separate_zones_are_preferred_but_not_required(shape):
    [spread] = pod_of(shape)["topologySpreadConstraints"]
    assert spread == {
        "topologyKey": "topology.kubernetes.io/zone",
        "maxSkew": 1,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": MANIFESTS[shape]["StatefulSet"]["spec"]["selector"],
    }


def test_workers_share_only_the_sockets_with_their_node():
    preparing, node, workers = containers_of("workers")
    assert {mount.get("subPath") for mount in workers["volumeMounts"]} == {"raftstore/run", "workers"}
    assert preparing["command"][-2:] == ["/tmp/raftstore", "/tmp/raftstore/run"]
    annotations = MANIFESTS["workers"]["StatefulSet"]["spec"]["template"]["metadata"]["annotations"]
    assert annotations["kubectl.kubernetes.io/default-container"] == node["name"]


def test_the_shapes_differ_only_in_their_containers():
    def outline(shape):
        text = re.sub(r".*default-container.*\n", "", deploy.text(f"kubernetes/{shape}.yaml"))
        return re.sub(r"(?s)^#.*?\n|      initContainers:.*      volumes:", "", text)

    assert outline("embedded") == outline("workers")


def test_a_restore_writes_to_the_volume_of_the_first_pod():
    stateful_set, claim = MANIFESTS["embedded"]["StatefulSet"], MANIFESTS["restore"]["PersistentVolumeClaim"]
    [template] = stateful_set["spec"]["volumeClaimTemplates"]
    assert claim["metadata"]["name"] == f"{template['metadata']['name']}-{stateful_set['metadata']['name']}-1"
    assert claim["spec"] == template["spec"]


def test_the_pods_have_the_names_that_init_gives_the_nodes(tmp_path):
    [host] = re.findall(r"--host=(\S+)", PAGE)
    hosts = [host.replace("{1,2,3}", number) for number in "123"]
    assert cli("init", str(tmp_path), *(f"--host={host}" for host in hosts)).exit_code == 0
    stateful_set = MANIFESTS["embedded"]["StatefulSet"]
    spec = stateful_set["spec"]
    pods = [f"{stateful_set['metadata']['name']}-{spec['ordinals']['start'] + n}" for n in range(spec["replicas"])]
    assert {node.id: node.peer.host for node in ClusterConfig.load(tmp_path / "cluster.conf").nodes} == {
        pod: f"{pod}.{spec['serviceName']}.default.svc.cluster.local" for pod in pods
    }
