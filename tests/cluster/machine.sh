#!/usr/bin/env bash
# A node's init process, started by `nodes.py`: joins the node's cgroups, creates namespaces, and supervises containerd,
# kubelet and kube-proxy. Killing it removes all processes and mounts; $DISK persists.
set -eu
if [ "${1:-}" != inside ]; then
    for group in $CGROUPS; do echo $$ >"$group/cgroup.procs"; done
    exec nsenter --net="$NETWORK" unshare --mount --pid --uts --ipc --cgroup --propagation private \
        --fork --kill-child "$0" inside
fi
mount -t proc proc /proc
hostname "$NODE"
mount -t tmpfs tmpfs /run
if [ "$(stat -f -c %T /sys/fs/cgroup)" = cgroup2fs ]; then
    umount -l /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir -p /sys/fs/cgroup/machine                # a cgroup that delegates controllers must have no processes
    while read -r process; do echo "$process" >/sys/fs/cgroup/machine/cgroup.procs || true; done </sys/fs/cgroup/cgroup.procs
    for controller in $(cat /sys/fs/cgroup/cgroup.controllers); do
        echo "+$controller" >/sys/fs/cgroup/cgroup.subtree_control || true
    done
else
    for group in $CGROUPS; do                      # expose only the node's subtree of each hierarchy
        tree=$(dirname "$group")
        umount "$tree"
        mount -t cgroup -o "$(basename "$tree" | sed 's/^systemd$/none,name=systemd/')" cgroup "$tree"
    done
fi
mount --bind "$DISK/lib" /var/lib                   # kubelet, containerd and model data
mount --bind "$DISK/log" /var/log
# Mask the sysctls that kubelet sets, so that it does not change the host's.
while read -r file value; do
    echo "$value" >"/run/${file##*/}"
    mount --bind "/run/${file##*/}" "/proc/sys/$file"
done <<'END'
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
END
mount --make-rshared /
echo 1 >/proc/sys/net/ipv4/ip_forward
keep() { # NAME COMMAND…: restart it whenever it exits
    while :; do
        "${@:2}" >>"$DISK/log/$1.log" 2>&1 & echo $! >"/run/$1.pid"
        wait $! || true
        sleep 1
    done
}
keep containerd containerd --config "$DISK/containerd.toml" &
keep kube-proxy kube-proxy --config "$DISK/proxy.yaml" &
until [ -e /run/images ]; do sleep 0.1; done       # a failed image pull would back off for minutes
keep kubelet kubelet --v=2 --config "$DISK/kubelet.yaml" --kubeconfig "$DISK/kubelet.conf" \
    --hostname-override "$NODE" --node-ip "$ADDRESS" &
wait
