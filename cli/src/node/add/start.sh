#!/bin/sh
# Starts swarmd, and waits until it answers. Prints a warning if it will not start at boot.
set -eu
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
# `docker -H ssh://…` runs `docker` on the node.
command -v docker >/dev/null || ln -sf "$(command -v swarm)" /usr/local/bin/docker
swarmd --check-config >/dev/null
cd /
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl enable --quiet swarmd
    systemctl start --no-block swarmd
    log() { journalctl --unit swarmd --lines 20 --output cat | grep '^swarmd: ' | tail -n 1; }
else
    setsid swarmd >>/var/log/swarmd.log 2>&1 </dev/null &
    log() { tail -n 1 /var/log/swarmd.log; }
    echo "warning=it has no systemd, so nothing starts swarmd after a reboot"
fi
deadline=$(($(date +%s) + 30))
until SWARM_CONTEXT=default swarm info >/dev/null 2>&1; do
    if [ "$(date +%s)" -ge $deadline ]; then
        echo "swarmd has not started: $(log)" >&2
        exit 1
    fi
    sleep 0.1
done
