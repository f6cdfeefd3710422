# Three nodes and the web page on one machine, to try failures. docs/install.md is the guide.
#
#   (umask 077; openssl rand -hex 32 > secret) && sudo chown 10001 secret
#   echo "RAFT_WEB_TOKEN=$(openssl rand -hex 16)" > .env
#   RAFT_RELEASE=$(git rev-parse --short=12 HEAD) docker compose up --build --detach
#   docker compose kill n1; docker compose exec n2 raft doctor; docker compose start n1
name: raft

x-image: &image
  # For a large state, a SQLiteFSM or Go servers, remove RAFT_RELEASE here and in the Containerfile.
  build: {context: ../.., dockerfile: examples/containers/Containerfile, args: [RAFT_RELEASE]}
  restart: always
  secrets: [raft]

x-node: &node
  <<: *image
  stop_grace_period: 6m  # a node may have to hand a large state over
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8080/readyz')"]
    interval: 10s
    timeout: 5s
    start_period: 60s

x-environment: &environment
  RAFT_APP: board:Board
  MEMBERS: n1=n1:7000,n2=n2:7000,n3=n3:7000
  SECRET_FILE: /run/secrets/raft
  RAFT_CLIENTS: "[::]:7100"

services:
  n1:
    <<: *node
    environment: {<<: *environment, HOST: n1}
    volumes: ["n1:/var/lib/raft"]
    networks: {default: {aliases: [raft-clients]}}
  n2:
    <<: *node
    environment: {<<: *environment, HOST: n2}
    volumes: ["n2:/var/lib/raft"]
    networks: {default: {aliases: [raft-clients]}}
  n3:
    <<: *node
    environment: {<<: *environment, HOST: n3}
    volumes: ["n3:/var/lib/raft"]
    networks: {default: {aliases: [raft-clients]}}

  # At http://127.0.0.1:8080. Your application connects with the same first two variables.
  page:
    <<: *image
    command: [raft, web, --listen, "[::]:8080"]
    environment:
      RAFT_SOCKET: tcp://raft-clients:7100
      SECRET_FILE: /run/secrets/raft
      RAFT_WEB_TOKEN: ${RAFT_WEB_TOKEN:?write it into .env}
    ports: ["127.0.0.1:8080:8080"]

secrets:
  raft: {file: ./secret}

volumes: {n1: {}, n2: {}, n3: {}}
