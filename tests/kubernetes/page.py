"""The commands of docs/operate/kubernetes.md."""

from tests.places.podman_site import blocks

PAGE = "kubernetes.md"
BUILD_SERVER, BUILD_WORKERS = blocks(PAGE, "Choose a shape")
HELPERS, SET_UP = blocks(PAGE, "Set up")
[UPDATE] = blocks(PAGE, "Update")
[REPLACE_VOLUME] = blocks(PAGE, "Replace a lost volume")
[RENEW] = blocks(PAGE, "Renew the certificates")
[REVOKE] = blocks(PAGE, "Revoke a certificate")
[ROTATE] = blocks(PAGE, "Rotate the CA")
BACK_UP, RESTORE = blocks(PAGE, "Back up and restore")

REGISTRY = "registry.example.org"
