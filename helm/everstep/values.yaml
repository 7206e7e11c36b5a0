# The values of the chart. The comments that begin with two dashes are copied into README.md.

# -- Number of nodes, each of which runs one agent pod.
nodes: 0
# -- Number of GPUs of each node.
gpusPerNode: 0
# -- Fewest GPUs with which a node is still used, such as 7, or 0 to wait for healthy nodes. It
# permits the controllers to create and delete pods in the namespace. A ResourceQuota counts both a
# Pending pod and its fallback pod, and a gang scheduler that holds back the whole job is not
# overruled. The disruption budget then follows agent.pods, and not `kubectl scale`. A fallback pod
# has fewer GPUs, and is created if a pod fits on no node. The original stays Pending, so that an
# autoscaler sees it, and takes over when it gets a healthy node. If the GPU is repaired without a
# drain, delete the fallback pod.
minGpusPerNode: 0
# -- Path of the training script in the pods, such as /opt/Megatron-LM/pretrain_gpt.py.
script: ""
# -- Arguments of the script, as a list or as one string, which is split as a shell would split it.
args: ""
# -- Whether `helm upgrade` applies changes to the running job. `auto` means true. With
# controller.apiAccess, the hook may list and delete the pods of the namespace. Without that, delete
# the controllers and agents yourself for a new image or after a stop. The hook is the Job
# RELEASE-upgrade, whose log says why a change was refused, and which continues if Helm times out.
# With `--wait`, and under Flux or Argo CD, it starts only once the controllers are ready, so
# upgrade a stopped job without waiting. Argo CD also waits for a Pending agent. Argo CD and `helm
# template` start a stopped job only if its settings or pod templates have changed. With the latter,
# the hook is an ordinary Job that stays for five minutes, so delete it if you return to the same
# values sooner. If this is false, a Job that saves and ends early fails instead of resuming. To
# change such a job, or to turn the hook on, stop the job, upgrade the release, and delete the
# agents' pods. Before you uninstall it, run `everstep stop --save`, which frees its name in an
# external etcd.
upgradeHook: true

volume:
  # -- ReadWriteMany PersistentVolumeClaim for your data and checkpoints. It also holds the run
  # directory, in everstep/RELEASE, unless runDirectory.existingClaim is set.
  claim: ""
  # -- Path at which controllers and agents mount the claim.
  path: /data

# -- Further settings (`everstep config` lists them) or, without `script`, a whole job file, such as
# the output of `everstep megatron --dry-run`. The chart adds the sections `store` and `metrics`. By
# default, `job.job` is the release name, `job.cluster.start_timeout_seconds` is an hour, and
# `job.cluster.return_timeout_seconds` is a day.
job: {}

notify:
  # -- Shell command that the leading controller runs at an incident, a change of the urgency, a
  # checkpoint and the job's end (`everstep config` describes notify.command). It is stored in a
  # ConfigMap, so take any token from a variable of notify.secret.
  command: ""
  # -- Secret whose keys become environment variables of the controllers, such as APPRISE_URLS.
  secret: ""

image:
  # -- Container image with everstep. deploy/Dockerfile.cuda builds one.
  repository: everstep
  # -- Image tag. If empty, the chart's appVersion is used.
  tag: ""
  # -- Image pull policy.
  pullPolicy: IfNotPresent
  # -- Names of the image pull secrets.
  pullSecrets: []

pods:
  # -- User ID of the controllers and agents, which must be able to write to volume.claim.
  user: 10001
  # -- Group ID of the controllers and agents.
  group: 10001
  # -- Annotations of the controller and agent pods.
  annotations: {}
  # -- Environment variables of all everstep containers, such as NCCL's settings.
  env: []
  # -- Extra volumes of the controller and agent pods.
  volumes: []
  # -- Mounts of the extra volumes.
  volumeMounts: []
  # -- Annotations of the service accounts, such as a cloud IAM role.
  serviceAccountAnnotations: {}

runDirectory:
  # -- PersistentVolumeClaim for the run directory. If this and volume.claim are
  # empty, the chart creates one.
  existingClaim: ""
  # -- Access mode of the claim. ReadWriteMany allows any number of controllers and agents.
  # ReadWriteOnce allows one controller, and needs the script's --save on another volume. It can
  # never change, and neither can the storage class.
  accessMode: ReadWriteMany
  # -- Storage class of the claim. If empty, the cluster's default is used.
  storageClass: ""
  # -- Size of the claim. Allow for several checkpoints, and a few gigabytes for months of logs.
  size: 1Ti
  # -- Path at which the run directory is mounted.
  path: /var/lib/everstep

controller:
  # -- Number of controllers. One is the leader, and the others are standbys.
  replicas: 2
  # -- Let the controllers create Events, list pods to explain why one is Pending, and delete the
  # release's pods that are stuck on a dead node or have no usable GPU, which takes a Role. `auto`
  # means true. Agents get no API token. Events are dropped while the API server is down, but the
  # journal has everything.
  apiAccess: true
  # -- Resources of each controller pod.
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 4Gi}
  # -- Node selector of the controller pods, the upgrade hook and `helm test`. They pull the
  # training image, so their nodes need its CPU architecture and the disk space.
  nodeSelector: {}
  # -- Tolerations of the controller pods.
  tolerations: []
  # -- Priority class of the controller pods.
  priorityClassName: ""
  # -- Pod template that is merged into the controller pods, whose container is named `controller`.
  podTemplate: {}

agent:
  # -- Kind of workload that runs the agent pods, one per node: statefulset, job (an Indexed Job, on
  # Kubernetes 1.29 or newer) or jobset.
  workload: statefulset
  # -- Number of agent pods of a statefulset, or 0 for `nodes`. Raise it to grow a running job up to
  # job.parallel.max_replicas, and lower it after shrinking the job with `everstep scale`. `kubectl
  # scale statefulset` does the same until the next upgrade. The pods with the highest numbers are
  # removed, and their work moves to free ones.
  pods: 0
  # -- Resource name of the GPUs. Leave it empty if agent.podTemplate claims them with DRA. With
  # `allocationMode: All`, a node with a failed GPU then still gets a pod, if the driver stops
  # listing that GPU. No DRA driver has been tested.
  deviceResource: nvidia.com/gpu
  # -- Other resources of each agent pod, such as rdma/hca. The memory request `auto` is 64Gi plus
  # the estimated size of the snapshots. The limit `auto` means none or, if `job` is the output of a
  # dry run, 256Gi plus that size. Snapshots count toward this memory, but not toward
  # agent.sharedMemory, and Kubernetes first evicts pods that exceed their request. Their size is
  # estimated from `args`. If your script sets the model's sizes itself, copy
  # job.megatron.state_bytes from a dry run.
  resources:
    requests: {cpu: "8", memory: auto}
    limits: {memory: auto}
  # -- Size of /dev/shm, which counts toward the pod's memory.
  sharedMemory: 64Gi
  # -- Runtime class of the agent pods, such as nvidia.
  runtimeClassName: ""
  # -- Use the host network, for RDMA without a plugin. The pods then do not meet the "restricted"
  # Pod Security Standard. The NetworkPolicy cannot select them, so protect their ports with a
  # firewall.
  hostNetwork: false
  # -- Node selector of the agent pods.
  nodeSelector: {}
  # -- Extra tolerations of the agent pods. Nodes that are not ready are always tolerated for 30
  # seconds.
  tolerations: []
  # -- Prefer nodes that have the same value of this label, such as topology.kubernetes.io/zone or
  # nvidia.com/gpu.clique.
  topologyKey: ""
  # -- Priority class of the agent pods.
  priorityClassName: ""
  # -- Never schedule two agents on one machine, where they would fail together.
  antiAffinity: true
  # -- Another name for agent.antiAffinity. Setting either to false turns anti-affinity off.
  apart: true
  # -- Number of agent pods that may be evicted at a time.
  maxUnavailable: 1
  # -- Kueue queue, for the workloads jobset and job.
  queue: ""
  # -- Pod template that is merged into the agent pods, whose container is named `agent`. Use it for
  # a security context, init containers, sidecars, labels, a scheduler, resource claims or envFrom.
  # Maps are merged by key and containers by name. Any other list item replaces the one with the
  # same name (for mounts, the same path, and for tolerations, the same key), or else is appended. A
  # list of strings replaces the chart's list, and `null` removes a field. Write a sidecar as an
  # init container with `restartPolicy: Always`, so that it keeps running while the agent saves. For
  # Volcano's gang scheduling, set `schedulerName`, create a PodGroup, and name it in the annotation
  # scheduling.k8s.io/group-name. RDMA needs a high memlock limit. Unless your container runtime has
  # `LimitMEMLOCK=infinity`, that takes the capability IPC_LOCK, root, and the Pod Security level
  # "privileged". All other capabilities are dropped, so add DAC_OVERRIDE to agents and controllers
  # if another user owns the volume.
  podTemplate: {}
  # -- Path of a script that bash sources before the agent starts, such as a cloud's NCCL settings.
  source: ""

etcd:
  # -- Which etcd the job uses: bundled deploys three members for this job, and external uses your
  # own. If you install again while Kubernetes still deletes the bundled etcd's claims, a member may
  # stay Pending, so delete that pod. With an external etcd, wait until the old pods are gone, or
  # the new ones join the old job, which takes new values only at the next upgrade.
  mode: bundled
  # -- Members of an external etcd, as host:port. List a fixed IP address for each, such as that of
  # a Service of its own with `publishNotReadyAddresses`. With a headless Service, slow DNS may cost
  # the agents their leases, and one cluster IP for all members sticks even to a partitioned one.
  # Avoid etcd 3.5.0 to 3.5.2, which can lose writes in a crash.
  endpoints: []
  # -- Key prefix in an external etcd, such as /team-a.
  prefix: ""
  # -- Whether the bundled etcd requires TLS and a client certificate: auto (unless it already runs
  # without), always or never. An upgrade cannot change this. Uninstall and install again instead,
  # and under Argo CD or `helm template` also to add or remove agent.hostNetwork or etcd.tlsSecret.
  # These two tools would generate another certificate each time, so their manifests have a Job,
  # RELEASE-etcd-setup-*, that creates it once. The other pods wait for that Job, which needs
  # python3 and openssl in your image, and a Role to create Secrets and ConfigMaps. If it fails,
  # read its log, and delete it before you sync again. With etcd.tlsSecret, that Role is not
  # needed.
  tls: auto
  # -- Secret with ca.crt, tls.crt and tls.key. If it is empty and the bundled etcd has TLS, the
  # chart generates one. That is RELEASE-etcd-tls, which is immutable, lasts ten years and outlives
  # `helm uninstall`. Your own certificate for the bundled etcd must be valid for servers and
  # clients, with the names RELEASE-etcd-ready.NAMESPACE.svc and
  # RELEASE-etcd-N.RELEASE-etcd-peers.NAMESPACE.svc for N from 0 to 2.
  tlsSecret: ""
  # -- Name in the members' certificates. It is required with TLS and several endpoints.
  serverName: ""
  # -- User name for etcd. The password is in etcd.authSecret.
  user: ""
  # -- Secret whose key `password` holds the password of etcd.user.
  authSecret: ""
  # -- Image of the bundled etcd.
  image: gcr.io/etcd-development/etcd:v3.6.18
  # -- Storage size of each bundled etcd member. It can never change.
  size: 8Gi
  # -- Storage class of the bundled etcd. Choose a fast disk. If empty, the cluster needs a default
  # class, which EKS lacks.
  storageClass: ""
  # -- Node selector of the bundled etcd pods.
  nodeSelector: {}
  # -- Tolerations of the bundled etcd pods.
  tolerations: []
  # -- Resources of each bundled etcd member.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}

networkPolicy:
  # -- Allow connections only between this release's pods, except to the metrics ports, which stay
  # open.
  enabled: true

monitoring:
  # -- Whether the cluster has the Prometheus operator: auto (detect it), always or never. Tools
  # that render the chart without a cluster cannot detect it.
  operator: auto
  # -- Create a PodMonitor if the cluster has the operator. If this is false, the alerts select the
  # series of all jobs instead of only this release's.
  podMonitor: true
  # -- Create a PrometheusRule with this release's alerts if the cluster has the operator.
  rules: true
  # -- URL at which your team reads docs/runbook.md. Each alert's runbook_url then links to its
  # section.
  runbookUrl: ""
  # -- Create ConfigMaps with the dashboards, for Grafana's sidecar.
  dashboards: false
  # -- Labels by which Prometheus and Grafana select the PodMonitor, the PrometheusRule and the
  # dashboards.
  labels: {}
