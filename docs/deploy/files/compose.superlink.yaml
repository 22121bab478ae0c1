# On the SuperLink's machine, next to the folder superlink/ of `fedlocal-deploy init`:
#   sudo chown -R 10001 superlink
#   docker compose -f compose.superlink.yaml up -d
# Start runs inside the container, because the published port admits only nodes:
#   docker compose -f compose.superlink.yaml exec superlink fedlocal-deploy run /deployment --folder /deployment/runs/1
services:
  superlink:
    image: fedlocal
    command: [superlink, /deployment]
    working_dir: /deployment
    init: true
    restart: unless-stopped
    environment:
      FLWR_HOME: /deployment/flwr
    ports: ["8000:8000"]
    volumes: ["./superlink:/deployment"]
