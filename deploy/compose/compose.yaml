# Three zones on one machine, each with a node and a volume of its own. In this directory:
#   azimuth node plan --plain --no-tls az-a=az-a az-b=az-b az-c=az-c > cluster.toml
#   docker compose up --detach
#   docker compose exec az-a azimuth init --dir /etc/azimuth    # prints a code
#   docker compose exec az-a azimuth init --dir /etc/azimuth --confirm CODE
#   redis-cli -p 7001 set hello world
# Confirm only a new database. Until then, nodes that lack their volumes wait instead of serving empty.
# Clients see one Redis, at each of the three ports. The image: deploy/container/Containerfile.
name: azimuth

x-node: &node
  image: azimuth
  restart: unless-stopped
  stop_grace_period: 30s
  # The nodes share one machine, and each derives maxmemory from its own limit (docs/operate/memory.md).
  mem_limit: ${AZIMUTH_NODE_MEMORY:-2g}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  healthcheck:
    test: [CMD, azimuth, node, ready, --config, /etc/azimuth/cluster.toml]
    interval: 15s
    timeout: 10s
    start_period: 60s

services:
  az-a:
    <<: *node
    hostname: az-a
    ports: ["127.0.0.1:7001:7001"]
    volumes: ["az-a:/var/lib/azimuth", "./cluster.toml:/etc/azimuth/cluster.toml:ro"]
  az-b:
    <<: *node
    hostname: az-b
    ports: ["127.0.0.1:7002:7001"]
    volumes: ["az-b:/var/lib/azimuth", "./cluster.toml:/etc/azimuth/cluster.toml:ro"]
  az-c:
    <<: *node
    hostname: az-c
    ports: ["127.0.0.1:7003:7001"]
    volumes: ["az-c:/var/lib/azimuth", "./cluster.toml:/etc/azimuth/cluster.toml:ro"]

volumes:
  az-a:
  az-b:
  az-c:
