# A WireGuard gateway. Copy this file as compose.yaml into a directory of its own, with the machine's bundle
# as node.bundle, which must belong to root. "With Docker" in docs/operate/containers.md has the steps.
# It needs Docker 26.1 or later. Debian 12's Docker 20.10 refuses it with: unknown capability: "CAP_BPF"
name: raftstore # The volume is named after it, so under another name the node would start without its data.

services:
  gateway:
    image: raftstore
    pull_policy: never # It is built from deploy/Containerfile. An image of this name in a registry is not ours.
    network_mode: host
    restart: unless-stopped # After a final exit the container stays up, unhealthy and without its node.
    stop_grace_period: 90s
    read_only: true
    tmpfs: [/tmp, /run]
    cap_drop: [ALL]
    cpu_shares: 10000
    # runc cannot always create /run/secrets below a read-only root.
    secrets: [{source: bundle, target: /run/bundle}]
    environment: {RAFTSTORE_BUNDLE: /run/bundle}
    user: "0"
    cap_add: [NET_ADMIN, NET_RAW, BPF]
    # The last two let it write to /proc/sys/net and /sys/fs/bpf. Trust it as you would a service that runs as root.
    security_opt: [no-new-privileges, systempaths=unconfined, apparmor=unconfined]
    devices: [/dev/net/tun]
    volumes: [data:/var/lib/raftstore, /sys/fs/bpf:/sys/fs/bpf]

secrets:
  bundle:
    file: node.bundle

volumes:
  data: # the node's log and votes. `docker compose down --volumes` deletes it.
