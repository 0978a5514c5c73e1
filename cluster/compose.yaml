# A three-node cluster in containers. On the host, the HTTP API is available on ports 7420, 7430 and
# 7440, and the Redis protocol on ports 7422, 7432 and 7442. To start the cluster, run:
#
#   (umask 077 && echo "LOCKRING_SECRET=$(openssl rand -hex 32)" > cluster/secret.env)
#   docker compose --file cluster/compose.yaml up --build --detach
#   docker compose --file cluster/compose.yaml exec node-1 lockring cluster init
#
# The nodes run without TLS and access tokens, which requires LOCKRING_INSECURE. The ports are
# published only on the host's loopback interface.
x-node: &node
  image: lockring
  # The secret allows the cluster to automatically replace a node that has lost its volume.
  env_file: secret.env
  restart: unless-stopped
  # On SIGTERM, a node transfers leadership, completes in-flight requests and closes its Raft log.
  stop_grace_period: 30s

x-environment: &environment
  LOCKRING_CLUSTER_ID: compose
  LOCKRING_MEMBERS: >-
    1=http://node-1:7420,node-1:7421;
    2=http://node-2:7420,node-2:7421;
    3=http://node-3:7420,node-3:7421
  LOCKRING_REDIS_LISTEN: 0.0.0.0:7422
  LOCKRING_INSECURE: "true"

services:
  node-1:
    <<: *node
    # All three nodes use the image that is built here.
    build: { context: .., dockerfile: cluster/Dockerfile }
    environment: { <<: *environment, LOCKRING_ID: "1" }
    ports: ["127.0.0.1:7420:7420", "127.0.0.1:7422:7422"]
    volumes: ["node-1:/var/lib/lockring"]
  node-2:
    <<: *node
    environment: { <<: *environment, LOCKRING_ID: "2" }
    ports: ["127.0.0.1:7430:7420", "127.0.0.1:7432:7422"]
    volumes: ["node-2:/var/lib/lockring"]
  node-3:
    <<: *node
    environment: { <<: *environment, LOCKRING_ID: "3" }
    ports: ["127.0.0.1:7440:7420", "127.0.0.1:7442:7422"]
    volumes: ["node-3:/var/lib/lockring"]

volumes:
  node-1:
  node-2:
  node-3:
