# A cluster of three nodes on one machine: docker compose --file config/cluster/compose.yaml up --build
# Clients use the ports 5672 to 5674, and the web UI is on 15672 to 15674. See docs/guides/containers.md.
name: warren-cluster

x-node: &node
  build: ../..
  image: warren
  stop_grace_period: 1m
  restart: unless-stopped

x-settings: &settings
  # Change the password and the secret before you publish the ports to other machines.
  WARREN_SECURITY__DEFAULT_USER: admin
  WARREN_SECURITY__DEFAULT_PASSWORD: change-me
  WARREN_CLUSTER__SECRET: change-me-too
  WARREN_CLUSTER__BIND: 0.0.0.0:25682
  WARREN_CLUSTER__SEEDS: node1:25682,node2:25682,node3:25682

services:
  node1:
    <<: *node
    environment:
      <<: *settings
      WARREN_CLUSTER__NAME: node1
      WARREN_CLUSTER__ADVERTISE: node1:25682
    ports:
      - 127.0.0.1:5672:5672
      - 127.0.0.1:15672:15672
    volumes:
      - node1:/var/lib/warren

  node2:
    <<: *node
    environment:
      <<: *settings
      WARREN_CLUSTER__NAME: node2
      WARREN_CLUSTER__ADVERTISE: node2:25682
    ports:
      - 127.0.0.1:5673:5672
      - 127.0.0.1:15673:15672
    volumes:
      - node2:/var/lib/warren

  node3:
    <<: *node
    environment:
      <<: *settings
      WARREN_CLUSTER__NAME: node3
      WARREN_CLUSTER__ADVERTISE: node3:25682
    ports:
      - 127.0.0.1:5674:5672
      - 127.0.0.1:15674:15672
    volumes:
      - node3:/var/lib/warren

volumes:
  node1:
  node2:
  node3:
