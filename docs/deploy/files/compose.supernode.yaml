# On a SuperNode's machine, next to its folder 0/ of `fedlocal-deploy init` and its data:
#   sudo chown -R 10001 0
#   docker compose -f compose.supernode.yaml up -d
services:
  supernode:
    image: fedlocal
    command: [supernode, /deployment, --data, /data/train.npz, --state, /deployment/state]
    init: true
    restart: unless-stopped
    volumes: ["./0:/deployment", "./data:/data:ro"]
    # With an NVIDIA GPU and the NVIDIA Container Toolkit, uncomment:
    # deploy: {resources: {reservations: {devices: [{driver: nvidia, count: 1, capabilities: [gpu]}]}}}
