# A three-node cluster on one machine, without authentication. See docs/operations/deployment.md.
#   export SEALOG_CLUSTER_SECRET=$(openssl rand -hex 32)
#   docker compose -f deploy/container/compose.yaml up --build
# Clients on this machine use 127.0.0.1:19092, and other containers use node1:9092.
# The console is at http://127.0.0.1:19644.
name: sealog

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/container/Containerfile
  restart: unless-stopped
  stop_grace_period: 30s
  ulimits:
    nofile: 65536

x-environment: &environment
  SEALOG_PEERS: 1@node1:9192,2@node2:9192,3@node3:9192
  SEALOG_CLUSTER_SECRET: ${SEALOG_CLUSTER_SECRET:?set it to a random string of at least 16 characters}

services:
  node1:
    <<: *node
    environment:
      <<: *environment
      SEALOG_NODE_ID: "1"
      SEALOG_ADVERTISED_LISTENER: node1:9092
      SEALOG_LISTENERS: '{host = {listen = "0.0.0.0:9093", advertised = "127.0.0.1:19092", protocol = "PLAINTEXT"}}'
    ports: ["127.0.0.1:19092:9093", "127.0.0.1:19644:9644"]
    volumes: ["node1:/var/lib/sealog"]

  node2:
    <<: *node
    environment:
      <<: *environment
      SEALOG_NODE_ID: "2"
      SEALOG_ADVERTISED_LISTENER: node2:9092
      SEALOG_LISTENERS: '{host = {listen = "0.0.0.0:9093", advertised = "127.0.0.1:29092", protocol = "PLAINTEXT"}}'
    ports: ["127.0.0.1:29092:9093", "127.0.0.1:29644:9644"]
    volumes: ["node2:/var/lib/sealog"]

  node3:
    <<: *node
    environment:
      <<: *environment
      SEALOG_NODE_ID: "3"
      SEALOG_ADVERTISED_LISTENER: node3:9092
      SEALOG_LISTENERS: '{host = {listen = "0.0.0.0:9093", advertised = "127.0.0.1:39092", protocol = "PLAINTEXT"}}'
    ports: ["127.0.0.1:39092:9093", "127.0.0.1:39644:9644"]
    volumes: ["node3:/var/lib/sealog"]

volumes:
  node1:
  node2:
  node3:
