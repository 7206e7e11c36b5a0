#!/bin/bash
# node.sh ACTION NAME: does to a node what someone in the machine room would. It runs in the
# namespaces of plane.sh, where each node's cable is a network device of its name.
. "$(dirname "$0")/common.sh"
name=$2
number=${name#n}

# Prints the ID of the node's process 1, which is the only child of its `unshare`.
first_process() {
    local unshare
    unshare=$(< "$name/pid")
    grep -o '[0-9]\+' "/proc/$unshare/task/$unshare/children"
}

make_disk() {
    mkdir -p "$name"/{cni,lib,log}
    # The nodes share the files of their images, but each changes its own databases.
    cp --archive --link containerd "$name/lib"
    (cd containerd && find . -maxdepth 2 -name '*.db' -exec cp --remove-destination {} "../$name/lib/containerd/{}" \;)
}

join_cgroups() {
    local cluster setting
    while read -r cluster; do
        mkdir -p "$cluster/$name"
        for setting in cpuset.cpus cpuset.mems; do
            [ ! -f "$cluster/$setting" ] || cat "$cluster/$setting" > "$cluster/$name/$setting"
        done
        echo $$ > "$cluster/$name/cgroup.procs"
    done < cgroups
}

case $1 in
power-on)
    [ -d "$name/lib" ] || make_disk
    join_cgroups
    setsid unshare --net --mount --uts --ipc --cgroup --pid --fork --mount-proc "$here/boot.sh" "$name" \
        >> "$name/boot.log" 2>&1 < /dev/null &
    echo $! > "$name/pid"
    until_true 60 first_process
    ip link add "$name" type veth peer name eth0 address "02:00:00:00:01:0$number" netns "$(first_process)"
    ip link set "$name" master switch up
    ip route replace "10.244.$number.0/24" via "10.77.0.1$number"
    ;;
power-off)
    # The cable goes first, or the dying processes would close their connections.
    ip link delete "$name"
    kill -KILL "$(first_process)"
    until_true 60 test ! -e "/proc/$(< "$name/pid")"
    ;;
unplug) ip link set "$name" nomaster ;;
plug) ip link set "$name" master switch ;;
run) exec nsenter --target "$(first_process)" --all -- "${@:3}" ;;
esac
