# For existing setups. Prefer compose.gateway.yaml and compose.node.yaml, which have the same services and volume.
# With this file, `docker compose stop` and `down` do nothing unless you name the service or its profile.
#
# One machine of the three. Put its bundle next to this file as node.bundle, and start one of the two services:
#   docker compose up --detach gateway    # for a WireGuard gateway. node.bundle must belong to root.
#   docker compose up --detach node       # for a witness or a plain node. node.bundle must belong to user 1000.
# docs/run/containers.md explains the settings.
name: raftstore

x-common: &common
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

services:
  node:
    <<: *common
    profiles: [node]
    security_opt: [no-new-privileges]
    volumes: [data:/var/lib/raftstore]

  gateway:
    <<: *common
    profiles: [gateway]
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
  data:
