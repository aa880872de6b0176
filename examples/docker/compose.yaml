# An empty server that you set up in a browser. In this directory, run:
#
#   docker compose up --detach
#   docker compose logs             # shows the link to the web UI
name: pyiscsi-target                  # part of the volume's name: another one starts with no disks
services:
  iscsi:
    build: ../..
    image: pyiscsi-target
    volumes: ["data:/config"]         # the config, its state, its disks and its backups
    environment: {TZ: UTC}            # the time zone of backup schedules
    network_mode: host                # other hosts cannot reach the address of a container
    restart: unless-stopped
    stop_grace_period: 70s            # more than drain_timeout_s
    cpu_shares: 4096                  # run before busy containers; the default is 1024
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
volumes:
  data:                               # `docker compose down --volumes` deletes the disks
