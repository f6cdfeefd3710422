# Three nodes and the web page on one machine, to try failures. See docs/containers.md.
# Commit this file to the root of your repository. Create the secrets once, outside the checkout:
#
#   install -d -m 700 ~/.config/shop
#   (umask 077; openssl rand -hex 32 > ~/.config/shop/secret) && sudo chown 10001 ~/.config/shop/secret
#   echo "RAFT_WEB_TOKEN=$(openssl rand -hex 16)" > ~/.config/shop/web.env
#
# To start, and to deploy a commit, build the image as the Containerfile says, and run:
#
#   docker compose up --detach
#
# To try a failure:
#
#   docker compose kill n1; docker compose exec n2 raft doctor; docker compose start n1
name: raft

x-image: &image
  # Compose does not build the image, because it would include changes that are not committed.
  image: shop:latest
  pull_policy: never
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
  RAFT_APP: shop:Shop
  MEMBERS: n1=n1:7000,n2=n2:7000,n3=n3:7000
  SECRET_FILE: /run/secrets/raft
  RAFT_CLIENTS: "[::]:7100"

services:
  n1:
    <<: *node
    environment: {<<: *environment, HOST: n1, FOLDER: /var/lib/raft/data/n1}
    volumes: ["n1:/var/lib/raft"]
    networks: {default: {aliases: [raft-clients]}}
  n2:
    <<: *node
    environment: {<<: *environment, HOST: n2, FOLDER: /var/lib/raft/data/n2}
    volumes: ["n2:/var/lib/raft"]
    networks: {default: {aliases: [raft-clients]}}
  n3:
    <<: *node
    environment: {<<: *environment, HOST: n3, FOLDER: /var/lib/raft/data/n3}
    volumes: ["n3:/var/lib/raft"]
    networks: {default: {aliases: [raft-clients]}}

  # At http://127.0.0.1:8080. Your application connects with the same first two variables.
  page:
    <<: *image
    command: [raft, web, --listen, "[::]:8080"]
    environment:
      RAFT_SOCKET: tcp://raft-clients:7100
      SECRET_FILE: /run/secrets/raft
    env_file: ${HOME}/.config/shop/web.env
    ports: ["127.0.0.1:8080:8080"]

secrets:
  raft: {file: "${HOME}/.config/shop/secret"}

volumes: {n1: {}, n2: {}, n3: {}}
