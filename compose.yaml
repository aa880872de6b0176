# `docker compose up --detach` serves the sample disks, as `make serve` does, to the `user` below
# and to root. For an empty server that you set up in a browser, use examples/docker/compose.yaml.
#
# That example has another project name, so that neither replaces the other's container. It has the
# same container name, so that Compose refuses to create both, which would compete for the ports.
name: pyiscsi-target-lab
services:
  iscsi:
    container_name: pyiscsi-target-iscsi-1
    build: .
    image: pyiscsi-target
    # Commands edit the config, so serve a copy that Git ignores.
    entrypoint: [sh, -c]
    command: ["[ -e local.toml ] || cp lab.toml local.toml; exec pyiscsi-target serve local.toml"]
    volumes: ["./configs:/config"]    # the config, its state and its disks
    user: "1000:1000"                 # who owns them, and who can connect
    network_mode: host                # other hosts cannot reach the address of a container
    restart: unless-stopped
    stop_grace_period: 70s            # more than drain_timeout_s
    cpu_shares: 4096                  # run before busy containers; the default is 1024
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
