#!/bin/bash
# boot.sh NAME: process 1 of a node, which node.sh starts in new namespaces.
. "$(dirname "$0")/common.sh"
name=$1
number=${name#n}
address=10.77.0.1$number
cluster=$PWD

# The node sees only its own cgroups and disk, and can change no setting of the kernel beyond its network.
isolate() {
    local controller setting file
    hostname "$name"
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for controller in $(cut -d / -f 5 "$cluster/cgroups"); do
        mkdir "/sys/fs/cgroup/$controller"
        mount -t cgroup -o "${controller/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$controller"
    done
    mount -t tmpfs tmpfs /run
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount --bind /dev/null /dev/kmsg
    mount --bind /proc/sys/net /proc/sys/net
    mount --rbind /proc/sys /proc/sys
    mount -o remount,bind,ro /proc/sys
    # The kubelet insists on these values, and writes them unless it reads them.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p /run)
        echo "${setting#*=}" > "$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared /
}

connect() {
    local other
    until_true 60 ip link show eth0
    ip link set lo up
    ip address add "$address/24" dev eth0
    ip link set eth0 up
    ip route add default via 10.77.0.1
    for other in {1..9}; do
        ((other == number)) || ip route add "10.244.$other.0/24" via "10.77.0.1$other"
    done
    echo 1 > /proc/sys/net/ipv4/ip_forward
}

# Even root may lack CAP_SYS_RESOURCE, so nothing here lowers an OOM score or raises a limit.
configure() {
    cat > cni/pods.conflist <<JSON
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
JSON
    cat > containerd.toml <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.zfs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.com/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$CNI_PATH", conf_dir = "$PWD/cni"}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "$cluster/spec.json"
TOML
    cat > kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/kubelet/volume-plugins
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
evictionHard: {memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
YAML
}

start_services() {
    local plugins=/var/lib/kubelet/device-plugins
    containerd --config containerd.toml >> containerd.log 2>&1 &
    until_true 300 ctr version
    rm -f $plugins/*.sock
    kubelet --config kubelet.yaml --kubeconfig "$cluster/admin.yaml" --node-ip "$address" \
        --housekeeping-interval 60s >> kubelet.log 2>&1 &
    # With these zeros, kube-proxy leaves the machine's table of connections alone.
    kube-proxy --kubeconfig "$cluster/admin.yaml" --cluster-cidr 10.244.0.0/16 --oom-score-adj 0 \
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-{established,close-wait}=0 >> kube-proxy.log 2>&1 &
    until_true 300 test -S $plugins/kubelet.sock
    "$PYTHON" -I "$here/device_plugin.py" >> device-plugin.log 2>&1 &
}

cd "$name"
isolate
connect
configure
start_services
wait
