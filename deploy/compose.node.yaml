# A witness or a plain node. Copy this file as compose.yaml into a directory of its own, with the machine's bundle
# as node.bundle, which must belong to user 1000. "With Docker" in docs/operate/containers.md has the steps.
name: raftstore # The volume is named after it, so under another name the node would start without its data.

services:
  node:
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
    security_opt: [no-new-privileges]
    volumes: [data:/var/lib/raftstore]

secrets:
  bundle:
    file: node.bundle

volumes:
  data: # the node's log and votes. `docker compose down --volumes` deletes it.
