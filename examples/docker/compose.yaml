services:
  a: &member
    build: {context: ../.., dockerfile: examples/docker/Dockerfile}
    restart: unless-stopped
    init: true  # an application that runs as process 1 would not reap a member that has exited
    stop_grace_period: 60s  # for the last requests, and then close()
    env_file: coordlib.env
    environment: {COORDLIB_NODE: a}
    volumes: ["data-a:/var/lib/shop"]
  b:
    <<: *member
    environment: {COORDLIB_NODE: b}
    volumes: ["data-b:/var/lib/shop"]
  c:
    <<: *member
    environment: {COORDLIB_NODE: c}
    volumes: ["data-c:/var/lib/shop"]
volumes: {data-a: {}, data-b: {}, data-c: {}}  # Compose would take a one-letter name for a Windows drive
