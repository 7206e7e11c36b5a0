# Values of the chart. Each is described by the comment above it, which begins with two dashes.

# -- The job, as in its YAML file (`everstep config` lists the settings). The chart adds the sections
# `store` and `metrics`. If they are left out, `job.job` is the name of the release,
# `job.cluster.start_timeout_seconds` an hour, and `job.cluster.return_timeout_seconds` a day.
job: {}

image:
  # -- Image of everstep; deploy/Dockerfile builds one.
  repository: everstep
  # -- Tag; the chart's appVersion if it is empty.
  tag: ""
  # -- When to pull it.
  pullPolicy: IfNotPresent
  # -- Names of secrets for the registry.
  pullSecrets: []

pods:
  # -- Annotations of the pods of controllers and agents.
  annotations: {}
  # -- Environment variables of all containers with everstep, such as credentials for
  # job.checkpoint.location.
  env: []
  # -- Volumes of the same pods.
  volumes: []
  # -- Where they are mounted.
  volumeMounts: []
  # -- Annotations of the service accounts, such as the role that a cloud gives them.
  serviceAccountAnnotations: {}

runDirectory:
  # -- Claim with the run's files and checkpoints; the chart makes one if it is empty.
  existingClaim: ""
  # -- ReadWriteMany for any number of controllers and agents. With ReadWriteOnce there may be one
  # controller, and job.checkpoint.location must be a place that all nodes reach.
  accessMode: ReadWriteMany
  # -- Storage class of the claim; the cluster's default if it is empty.
  storageClass: ""
  # -- Size of the claim: several checkpoints, and gigabytes for months of steps.
  size: 1Ti
  # -- Where it is mounted.
  path: /var/lib/everstep

controller:
  # -- One leads, the others stand by.
  replicas: 2
  # -- Resources of each.
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 4Gi}
  # -- Labels of nodes that may run them.
  nodeSelector: {}
  # -- Taints that they bear.
  tolerations: []
  # -- Priority class.
  priorityClassName: ""

agent:
  # -- What makes the pods of the nodes: statefulset; job (Indexed, from Kubernetes 1.29 on); jobset.
  workload: statefulset
  # -- Pods of nodes; 0: job.cluster.nodes. With job.parallel.max_replicas a running job takes more,
  # and after everstep scale it needs fewer. Only for a statefulset.
  pods: 0
  # -- Resource name of the devices; empty for CPUs.
  deviceResource: nvidia.com/gpu
  # -- Further resources of each pod, such as rdma/hca.
  resources:
    requests: {cpu: "8", memory: 64Gi}
    limits: {memory: 256Gi}
  # -- Size of /dev/shm, which is memory of the pod.
  sharedMemory: 64Gi
  # -- Runtime class, such as nvidia.
  runtimeClassName: ""
  # -- Use the network of the host, for RDMA without a plugin. Pods are then not "restricted".
  hostNetwork: false
  # -- Labels of nodes that may run them.
  nodeSelector: {}
  # -- Further taints that they bear; those of nodes that are not ready are borne for 30 seconds.
  tolerations: []
  # -- Prefer nodes that share this label's value, such as topology.kubernetes.io/zone or
  # nvidia.com/gpu.clique.
  topologyKey: ""
  # -- Priority class.
  priorityClassName: ""
  # -- Never put two agents on one machine, where both would be lost together.
  apart: true
  # -- Pods that may be evicted at a time.
  maxUnavailable: 1
  # -- Kueue's queue, for jobset and job.
  queue: ""

etcd:
  # -- bundled: three members for this job; external: your own.
  mode: bundled
  # -- host:port of the members, for external.
  endpoints: []
  # -- Goes before all keys, such as /team-a, for external.
  prefix: ""
  # -- Secret with ca.crt, tls.crt and tls.key, for external with TLS.
  tlsSecret: ""
  # -- Name in the members' certificates, if there are several endpoints with TLS.
  serverName: ""
  # -- User of etcd; its password is in authSecret.
  user: ""
  # -- Secret whose key `password` has the user's password.
  authSecret: ""
  # -- Image of the bundled members.
  image: gcr.io/etcd-development/etcd:v3.6.14
  # -- Storage of each bundled member.
  size: 8Gi
  # -- Storage class of the bundled members; it should be a fast disk.
  storageClass: ""
  # -- Labels of nodes that may run the bundled members.
  nodeSelector: {}
  # -- Taints that they bear.
  tolerations: []
  # -- Resources of each bundled member.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}

networkPolicy:
  # -- Let only this release's pods reach each other, and anybody the metrics.
  enabled: true

monitoring:
  # -- Whether the cluster has the Prometheus operator: auto (ask it), always, never. Renderers without a
  # cluster need to be told.
  operator: auto
  # -- Make a PodMonitor, if there is the operator.
  podMonitor: true
  # -- Make a PrometheusRule with the alerts, if there is the operator.
  rules: true
  # -- Make ConfigMaps with the dashboards, for Grafana's sidecar.
  dashboards: false
  # -- Labels of all three, by which Prometheus and Grafana choose.
  labels: {}
