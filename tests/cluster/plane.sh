#!/bin/bash
# Process 1 of the cluster: a switch with no route out, the control plane and DNS. It ends when its
# standard input is closed, and takes all processes, mounts and network devices of the cluster along.
. "$(dirname "$0")/common.sh"

while read -r cgroup; do
    echo $$ > "$cgroup/cgroup.procs"
done < cgroups

ip link set lo up
# Without an address of its own, a bridge takes that of a port, and changes it as nodes come and go.
ip link add switch address 02:00:00:00:00:01 type bridge
ip address add 10.77.0.1/24 dev switch
ip link set switch up
# The API server demands a default route. This one leads back to the switch.
ip route add default dev switch

openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=cluster -keyout tls.key -out tls.crt \
    -addext subjectAltName=IP:10.77.0.1,IP:10.96.0.1,DNS:kubernetes.default.svc \
    -addext keyUsage=digitalSignature,keyEncipherment,keyCertSign
token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" > tokens.csv
cat > admin.yaml <<YAML
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://10.77.0.1:6443", certificate-authority: $PWD/tls.crt}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
YAML
chmod 600 admin.yaml

# The times to live are those of most clusters. There is no upstream, so all other names are unknown.
cat > Corefile <<TEXT
cluster.local in-addr.arpa {
    bind 10.77.0.1
    log
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $PWD/admin.yaml test
        pods insecure
        ttl 30
    }
    cache 30
}
. {
    bind 10.77.0.1
    log
    template ANY ANY {
        rcode NXDOMAIN
    }
}
TEXT

etcd --data-dir etcd --unsafe-no-fsync > etcd.log 2>&1 &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.77.0.1 \
    --tls-cert-file=tls.crt --tls-private-key-file=tls.key \
    --service-account-{key-file,signing-key-file}=tls.key --service-account-issuer=https://kubernetes.default.svc \
    --token-auth-file=tokens.csv --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24 \
    --kubelet-preferred-address-types=InternalIP --allow-privileged > kube-apiserver.log 2>&1 &
unshare --mount "$here/import-images.sh"
until_true 300 kubectl --kubeconfig=admin.yaml --cache-dir=cache get --raw=/readyz

shared=(--kubeconfig=admin.yaml --secure-port=0 --leader-elect=false)
kube-controller-manager "${shared[@]}" --root-ca-file=tls.crt --flex-volume-plugin-dir=plugins \
    > kube-controller-manager.log 2>&1 &
kube-scheduler "${shared[@]}" > kube-scheduler.log 2>&1 &
coredns > coredns.log 2>&1 &
touch ready
cat > /dev/null
