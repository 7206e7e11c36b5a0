# NOTES.txt
Job run1 runs on 17 nodes with 8 GPUs each.

To see the job's status:
  kubectl -n prod exec deploy/run1-controller -- everstep status /var/lib/everstep/run

To follow failures, plans and recoveries:
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=controller
  kubectl -n prod get events --watch --field-selector source=everstep

To change the settings or the image, stop the job, upgrade the release, and restart the agents:
  kubectl -n prod exec deploy/run1-controller -- everstep stop /etc/everstep/job.yaml --save
  helm upgrade run1 ...
  kubectl -n prod delete pod -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent

If etcd's pods stay Pending, the cluster may have no default StorageClass. Uninstall, and set etcd.storageClass.

Uninstalling the release keeps the PersistentVolumeClaim run1-run and its checkpoints.
# agents.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
  annotations:
    everstep/pods: 1541e45b846c4e495f9ab4dc25ce8246f5c6da068a424268ae91a30995b16963
spec:
  completionMode: Indexed
  completions: 17
  parallelism: 17
  backoffLimitPerIndex: 1000
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      - action: Ignore
        # Older Kubernetes schemas require this field.
        onPodConditions: []
        onExitCodes:
          containerName: agent
          operator: In
          values: [75]
      # A new pod cannot help a job that has halted or failed, or computed wrong results.
      - action: FailJob
        onPodConditions: []
        onExitCodes:
          containerName: agent
          operator: In
          values: [3, 4, 16, 17, 18, 130]
  template:
    metadata:
      labels:
        helm.sh/chart: everstep-0.9.0
        app.kubernetes.io/version: "0.9.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/instance: run1
        app.kubernetes.io/component: agent
    spec:
      serviceAccountName: run1-agent
      automountServiceAccountToken: false
      # On SIGTERM the agent drains its node, which takes until the current step is done.
      terminationGracePeriodSeconds: 120
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Checking the owner of every file in the run directory would take minutes.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      
      tolerations:
        - key: node.kubernetes.io/not-ready
          operator: Exists
          effect: NoExecute
          tolerationSeconds: 30
        - key: node.kubernetes.io/unreachable
          operator: Exists
          effect: NoExecute
          tolerationSeconds: 30
        - effect: NoSchedule
          key: spot
          operator: Equal
          value: "true"
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: everstep
                  app.kubernetes.io/instance: run1
                  app.kubernetes.io/component: agent
      containers:
        - name: agent
          image: everstep:0.9.0
          imagePullPolicy: IfNotPresent
          command: [everstep, agent, /etc/everstep/job.yaml]
          args:
            - --node=auto
            - --run-dir=/var/lib/everstep/run
            - --drained-exit-code=75
          env:
            # Other nodes connect to the pod's IP address, so they need no DNS lookup.
            - name: EVERSTEP_HOST
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: EVERSTEP_KUBE_NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - {name: HOME, value: /tmp}
            - name: EVERSTEP_ETCD_MEMBERS
              value: run1-etcd-ready.prod.svc:2379=run1-etcd-0.prod.svc,run1-etcd-1.prod.svc,run1-etcd-2.prod.svc
          ports:
            - {name: metrics, containerPort: 9401, protocol: TCP}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            limits:
              memory: 256Gi
              nvidia.com/gpu: 8
            requests:
              cpu: "8"
              memory: 64Gi
          volumeMounts:
            - name: job
              mountPath: /etc/everstep
              readOnly: true
            - name: scratch
              mountPath: /tmp
            - name: run
              mountPath: /var/lib/everstep
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: job
          configMap:
            name: run1-job
        - name: scratch
          emptyDir: {}
        - name: shared-memory
          emptyDir:
            medium: Memory
            sizeLimit: 64Gi
        - name: run
          persistentVolumeClaim:
            claimName: run1-run
# controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        helm.sh/chart: everstep-0.9.0
        app.kubernetes.io/version: "0.9.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/instance: run1
        app.kubernetes.io/component: controller
      annotations:
        checksum/job: 460adc9953f9dc617197893759c7293043564b77e8068e38c8e057173f95bc58
    spec:
      serviceAccountName: run1-controller
      # The leader stays for as long as nodes drain, in order to save the job.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Checking the owner of every file in the run directory would take minutes.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: everstep
              app.kubernetes.io/instance: run1
              app.kubernetes.io/component: controller
      containers:
        - name: controller
          image: everstep:0.9.0
          imagePullPolicy: IfNotPresent
          command: [everstep, controller, /etc/everstep/job.yaml]
          args: [--run-dir, /var/lib/everstep/run, --name, $(POD_NAME), --linger]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: EVERSTEP_KUBE_NAMESPACE
              value: "prod"
            - name: EVERSTEP_KUBE_PODS
              value: app.kubernetes.io/name=everstep,app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent
            - name: EVERSTEP_KUBE_ETCD_PODS
              value: app.kubernetes.io/name=everstep,app.kubernetes.io/instance=run1,app.kubernetes.io/component=etcd
            - name: EVERSTEP_KUBE_GPU_RESOURCE
              value: nvidia.com/gpu
            - {name: HOME, value: /tmp}
            - name: EVERSTEP_ETCD_MEMBERS
              value: run1-etcd-ready.prod.svc:2379=run1-etcd-0.prod.svc,run1-etcd-1.prod.svc,run1-etcd-2.prod.svc
          ports:
            - {name: metrics, containerPort: 9400, protocol: TCP}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "1"
              memory: 1Gi
          volumeMounts:
            - name: job
              mountPath: /etc/everstep
              readOnly: true
            - name: scratch
              mountPath: /tmp
            - name: run
              mountPath: /var/lib/everstep
      volumes:
        - name: job
          configMap:
            name: run1-job
        - name: scratch
          emptyDir: {}
        - name: run
          persistentVolumeClaim:
            claimName: run1-run
# disruption-budgets.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
spec:
  minAvailable: 13
  # The pods of a finished job are not ready, and must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
      app.kubernetes.io/component: agent
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
spec:
  minAvailable: 1
  # The pods of a finished job are not ready, and must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
      app.kubernetes.io/component: controller
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: run1-etcd
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
      app.kubernetes.io/component: etcd
# etcd.yaml
# A member keeps this address when its pod restarts, so clients reconnect without waiting for DNS.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd-0
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  # Leases run again as soon as the members have a leader, which is before a probe finds them ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: run1-etcd-0
  ports:
    - {name: client, port: 2379, protocol: TCP}
---
# A member keeps this address when its pod restarts, so clients reconnect without waiting for DNS.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd-1
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  # Leases run again as soon as the members have a leader, which is before a probe finds them ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: run1-etcd-1
  ports:
    - {name: client, port: 2379, protocol: TCP}
---
# A member keeps this address when its pod restarts, so clients reconnect without waiting for DNS.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd-2
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  # Leases run again as soon as the members have a leader, which is before a probe finds them ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: run1-etcd-2
  ports:
    - {name: client, port: 2379, protocol: TCP}
---
# This is the name in store.endpoints and in certificates. Earlier images connect through it.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd-ready
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
  ports:
    - {name: client, port: 2379, protocol: TCP}
---
# This Service is for etcdctl, and for agents started with its address. Its clusterIP is immutable.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  selector:
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
  ports:
    - {name: client, port: 2379, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd-peers
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  clusterIP: None
  # Members find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
  ports:
    - {name: peer, port: 2380, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: run1-etcd
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd
spec:
  serviceName: run1-etcd-peers
  replicas: 3
  podManagementPolicy: Parallel
  # A reinstalled job resumes from its checkpoints, and does not need etcd's old volumes.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
      app.kubernetes.io/component: etcd
  template:
    metadata:
      labels:
        helm.sh/chart: everstep-0.9.0
        app.kubernetes.io/version: "0.9.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/instance: run1
        app.kubernetes.io/component: etcd
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Checking the owner of every file in the run directory would take minutes.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: everstep
                    app.kubernetes.io/instance: run1
                    app.kubernetes.io/component: etcd
      containers:
        - name: etcd
          image: gcr.io/etcd-development/etcd:v3.6.14
          command: [etcd]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(POD_NAME).run1-etcd-peers.prod.svc:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(POD_NAME).run1-etcd-peers.prod.svc:2380
            - --initial-cluster=run1-etcd-0=http://run1-etcd-0.run1-etcd-peers.prod.svc:2380,run1-etcd-1=http://run1-etcd-1.run1-etcd-peers.prod.svc:2380,run1-etcd-2=http://run1-etcd-2.run1-etcd-peers.prod.svc:2380
            - --initial-cluster-token=prod-run1
            # The plan of a large job exceeds etcd's default limit of 1.5 MB.
            - --max-request-bytes=67108864
            - --auto-compaction-mode=revision
            - --auto-compaction-retention=100000
            - --listen-metrics-urls=http://0.0.0.0:2381
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # Some clusters give every pod a proxy, through which members cannot reach each other.
            - {name: NO_PROXY, value: "*"}
          ports:
            - {name: client, containerPort: 2379, protocol: TCP}
            - {name: peer, containerPort: 2380, protocol: TCP}
            - {name: metrics, containerPort: 2381, protocol: TCP}
          # When all pods are deleted together, the job needs etcd while it saves.
          lifecycle:
            preStop:
              sleep: {seconds: 25}
          readinessProbe:
            httpGet: {path: /health, port: metrics}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 1Gi
          volumeMounts:
            - name: data
              mountPath: /var/lib/etcd
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
# job-config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-job
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: job
data:
  job.yaml: |
    checkpoint:
      every_seconds: 600
    cluster:
      devices_per_node: 8
      nodes: 17
      return_timeout_seconds: 86400
      spare_devices: 8
      start_timeout_seconds: 900
    data:
      kind: text
      path: /var/lib/everstep/data
    health:
      drain_timeout_seconds: 90
    job: run1
    kubernetes:
      namespace: prod
      pods: app.kubernetes.io/component=agent,app.kubernetes.io/instance=run1,app.kubernetes.io/name=everstep
      replace_lost_pods_after_seconds: 60
      watch: true
    metrics:
      agent_port: 9401
      port: 9400
    model:
      hidden_size: 4096
      num_attention_heads: 32
      num_layers: 32
      num_query_groups: 8
      vocab_size: 32000
    parallel:
      replicas: 16
      tensor: 8
    store:
      endpoints:
      - run1-etcd-ready.prod.svc:2379
      kind: etcd
    train:
      dtype: bfloat16
      global_batch_size: 512
      micro_batch_size: 1
      seq_length: 4096
      steps: 100000
# network-policy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: run1
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: network
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
  policyTypes: [Ingress]
  ingress:
    # Workers connect to each other on ephemeral ports.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: everstep
              app.kubernetes.io/instance: run1
    - ports:
        - {port: metrics, protocol: TCP}
# rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  # A ClusterRole has no namespace, so its name includes the release's namespace.
  name: prod-run1-controller
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: prod-run1-controller
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prod-run1-controller}
subjects:
  - {kind: ServiceAccount, name: run1-controller, namespace: prod}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  # A Job keeps its pod on an unreachable node until the pod's finalizer is removed.
  - {apiGroups: [""], resources: [pods], verbs: [patch]}
  # Their UIDs tell this install's pods from those of an earlier one.
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [run1-agent, run1-etcd]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: run1-controller}
subjects:
  - {kind: ServiceAccount, name: run1-controller, namespace: prod}
# run-claim.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: run1-run
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: run
  annotations:
    # Checkpoints outlive the release.
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 1Ti
# service-accounts.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
automountServiceAccountToken: false
# tests/status.yaml
apiVersion: v1
kind: Pod
metadata:
  name: run1-status
  labels:
    helm.sh/chart: everstep-0.9.0
    app.kubernetes.io/version: "0.9.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    # Checking the owner of every file in the run directory would take minutes.
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  
  containers:
    - name: status
      image: everstep:0.9.0
      command: [everstep, status, /etc/everstep/job.yaml]
      env:
        - {name: HOME, value: /tmp}
        - name: EVERSTEP_ETCD_MEMBERS
          value: run1-etcd-ready.prod.svc:2379=run1-etcd-0.prod.svc,run1-etcd-1.prod.svc,run1-etcd-2.prod.svc
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      resources:
        requests: {cpu: 100m, memory: 256Mi}
        limits: {memory: 1Gi}
      volumeMounts:
        - name: job
          mountPath: /etc/everstep
          readOnly: true
        - name: scratch
          mountPath: /tmp
        - name: run
          mountPath: /var/lib/everstep
  volumes:
    - name: job
      configMap:
        name: run1-job
    - name: scratch
      emptyDir: {}
    - name: run
      emptyDir: {}
