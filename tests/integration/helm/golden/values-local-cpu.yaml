# NOTES.txt
Job run1 runs on 2 nodes with 2 GPUs each.

To see the job's status:
  kubectl -n prod exec deploy/run1-controller -- everstep status /var/lib/everstep/run

To follow failures, plans and recoveries:
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=controller

To change the settings or the image, stop the job, upgrade the release, and restart the agents:
  kubectl -n prod exec deploy/run1-controller -- everstep stop /etc/everstep/job.yaml --save
  helm upgrade run1 ...
  kubectl -n prod delete pod -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent

If etcd's pods stay Pending, the cluster may have no default StorageClass. Uninstall, and set etcd.storageClass.

Uninstalling the release keeps the PersistentVolumeClaim run1-run and its checkpoints.
# agents.yaml
apiVersion: v1
kind: Service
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
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
  ports:
    - {name: metrics, port: 9401, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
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
  serviceName: run1-agent
  replicas: 2
  podManagementPolicy: Parallel
  # All processes of a job must run the same configuration, so there are no rolling updates.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
      app.kubernetes.io/component: agent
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
      terminationGracePeriodSeconds: 55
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
      containers:
        - name: agent
          image: everstep:0.9.0
          imagePullPolicy: IfNotPresent
          command: [everstep, agent, /etc/everstep/job.yaml]
          args:
            - --node=auto
            - --run-dir=/var/lib/everstep/run
            - --linger
          env:
            # Other nodes connect to the pod's IP address, so they need no DNS lookup.
            - name: EVERSTEP_HOST
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            # Before Kubernetes 1.28, the index comes from the hostname, which fails with hostNetwork.
            - name: EVERSTEP_NODE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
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
            requests:
              cpu: "1"
              memory: 4Gi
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
            sizeLimit: 1Gi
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
        checksum/job: 97ea8e807c3a02b4728d05b0d0cf480aa8a065f6abf0fbab278b6af4ae9ef553
    spec:
      serviceAccountName: run1-controller
      # The leader stays for as long as nodes drain, in order to save the job.
      terminationGracePeriodSeconds: 55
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
              cpu: 100m
              memory: 256Mi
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
  maxUnavailable: 1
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
              cpu: 100m
              memory: 256Mi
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
            storage: 1Gi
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
    cluster:
      devices_per_node: 2
      nodes: 2
      return_timeout_seconds: 86400
      start_timeout_seconds: 3600
    job: run1
    metrics:
      agent_port: 9401
      port: 9400
    model:
      hidden_size: 128
      num_attention_heads: 16
      num_layers: 4
      vocab_size: 256
    parallel:
      replicas: 2
      tensor: 2
    store:
      endpoints:
      - run1-etcd-ready.prod.svc:2379
      kind: etcd
    train:
      global_batch_size: 8
      micro_batch_size: 4
      seq_length: 64
      steps: 10000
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
      storage: 10Gi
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
