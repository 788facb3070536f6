# Three hosts and a learner without TLS, for development. See docs/deploy/docker.md.
name: shardraft

x-container: &container
  image: ${SHARDRAFT_IMAGE:-shardraft:local}
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  stop_grace_period: 75s
  healthcheck:
    test: [CMD, python3, -c, "import urllib.request as http; http.build_opener(http.ProxyHandler({})).open('http://127.0.0.1:7480/readyz?strict=true')"]
    interval: 5s
    timeout: 5s
    start_period: 60s

x-host-options: &host-options
  SHARDRAFT_HOST_PEER: 1=store-1:7400,2=store-2:7400,3=store-3:7400
  SHARDRAFT_HOST_INSECURE: "true"
  SHARDRAFT_HOST_REJOIN_IF_EMPTY: "true"
  SHARDRAFT_HOST_HTTP: 0.0.0.0:7480
  SHARDRAFT_HOST_HTTP_ALLOW_HOST: store-1,store-2,store-3
  SHARDRAFT_HOST_HTTP_TUNNEL: "true"
  SHARDRAFT_HOST_HTTP_TUNNEL_ALLOW: learner:7400

# Anyone who reaches a port can read, write and administer the store, so ports are published on 127.0.0.1 only.
services:
  store-1:
    <<: *container
    environment: {<<: *host-options, SHARDRAFT_HOST_ID: 1}
    volumes: ["store-1:/var/lib/shardraft"]
    ports: ["127.0.0.1:7481:7480"]
  store-2:
    <<: *container
    environment: {<<: *host-options, SHARDRAFT_HOST_ID: 2}
    volumes: ["store-2:/var/lib/shardraft"]
    ports: ["127.0.0.1:7482:7480"]
  store-3:
    <<: *container
    environment: {<<: *host-options, SHARDRAFT_HOST_ID: 3}
    volumes: ["store-3:/var/lib/shardraft"]
    ports: ["127.0.0.1:7483:7480"]
  learner:
    <<: *container
    command: [learner]
    environment:
      SHARDRAFT_LEARNER_PARENT: store-1:7400,store-2:7400,store-3:7400
      SHARDRAFT_LEARNER_ADVERTISE: learner:7400
      SHARDRAFT_LEARNER_INSECURE: "true"
      SHARDRAFT_LEARNER_HTTP: 0.0.0.0:7480
      SHARDRAFT_LEARNER_HTTP_ALLOW_HOST: learner
      SHARDRAFT_LEARNER_HTTP_TUNNEL: "true"
    volumes: ["learner:/var/lib/shardraft"]
    ports: ["127.0.0.1:7480:7480"]

volumes:
  store-1:
  store-2:
  store-3:
  learner:
