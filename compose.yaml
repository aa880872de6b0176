# `docker compose up --detach` serves configs/lab.toml. For an empty server that you set up in a
# browser, use examples/docker/compose.yaml.
services:
  iscsi:
    build: .
    image: pyiscsi-target
    command: serve lab.toml
    volumes: ["./configs:/config"]    # the config, its state and its disks
    user: "1000:1000"                 # who owns them
    network_mode: host                # other hosts cannot reach the address of a container
    restart: unless-stopped
    stop_grace_period: 70s            # more than drain_timeout_s
    cpu_shares: 4096                  # run before busy containers; the default is 1024
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
