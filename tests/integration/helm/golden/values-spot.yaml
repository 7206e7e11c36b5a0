# NOTES.txt
Job run1 runs on 17 nodes with 8 GPUs each.

To see the job's status:
  kubectl -n prod exec deploy/run1-controller -- everstep status /data/everstep/run1

To follow Megatron's log (its last rank prints the iterations, and may move to another pod):
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent --max-log-requests=34 --ignore-errors

To follow failures, plans and recoveries:
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=controller
  kubectl -n prod get events --watch --field-selector source=everstep

To change flags or the image, edit the values and run `helm upgrade`. If it fails, this says why:
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=upgrade

If etcd's pods stay Pending, the cluster may have no default StorageClass. Uninstall, and set etcd.storageClass.

Uninstalling the release keeps the PersistentVolumeClaim team-data and its checkpoints.
# agents.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
  annotations:
    everstep/pods: 8ca13b8bc845fda9c6f2adfcb3e0f8ea7375d48156415aa85b4dd77388419473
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
          values: [3, 4, 16, 17]
  template:
    metadata:
      labels:
        helm.sh/chart: everstep-0.11.0
        app.kubernetes.io/version: "0.11.0"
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
          image: registry.example.com/megatron:1
          imagePullPolicy: IfNotPresent
          command: [everstep, agent, /etc/everstep/job.yaml]
          args:
            - --node=auto
            - --run-dir=/data/everstep/run1
            - --drained-exit-code=75
          env:
            # Other nodes connect to the pod's IP address, so they need no DNS lookup.
            - name: EVERSTEP_HOST
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: EVERSTEP_KUBE_NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            # Without a limit, this is the memory that the node allows all of its pods.
            - name: EVERSTEP_KUBE_MEMORY
              valueFrom:
                resourceFieldRef: {resource: limits.memory}
            - {name: HOME, value: /tmp}
            - {name: EVERSTEP_JOIN, value: "1"}
            - {name: EVERSTEP_IMAGE, value: "registry.example.com/megatron:1"}
            - name: EVERSTEP_ETCD_MEMBERS
              value: run1-etcd-ready.prod.svc:2379=run1-etcd-0.prod.svc,run1-etcd-1.prod.svc,run1-etcd-2.prod.svc
            - name: EVERSTEP_ETCD_SCHEME
              valueFrom:
                configMapKeyRef: {name: run1-etcd-scheme, key: scheme}
            - {name: EVERSTEP_ETCD_CERTIFICATES, value: /etc/everstep-etcd}
            - name: CUDA_DEVICE_MAX_CONNECTIONS
              value: "1"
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
              nvidia.com/gpu: 8
            requests:
              cpu: "8"
              memory: 77Gi
          volumeMounts:
            - name: job
              mountPath: /etc/everstep
              readOnly: true
            - name: scratch
              mountPath: /tmp
            - name: run
              mountPath: /data
            - name: etcd-tls
              mountPath: /etc/everstep-etcd
              readOnly: true
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: job
          configMap:
            name: run1-job
        - name: scratch
          emptyDir: {}
        - name: etcd-tls
          secret:
            secretName: run1-etcd-tls
        - name: shared-memory
          emptyDir:
            medium: Memory
            sizeLimit: 64Gi
        - name: run
          persistentVolumeClaim:
            claimName: team-data
# controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
        helm.sh/chart: everstep-0.11.0
        app.kubernetes.io/version: "0.11.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/instance: run1
        app.kubernetes.io/component: controller
      annotations:
        # Other changes reach the running job through the upgrade hook.
        checksum/job: 8507570542618dbcedd469f038eb3dbbd3df5e56181d434de51636fcf91c32a7
    spec:
      serviceAccountName: run1-controller
      # The leader stays for as long as nodes drain, in order to save the job.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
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
          image: registry.example.com/megatron:1
          imagePullPolicy: IfNotPresent
          command: [everstep, controller, /etc/everstep/job.yaml]
          args: [--run-dir, /data/everstep/run1, --name, $(POD_NAME), --linger]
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
            - {name: EVERSTEP_JOIN, value: "1"}
            - {name: EVERSTEP_IMAGE, value: "registry.example.com/megatron:1"}
            - name: EVERSTEP_ETCD_MEMBERS
              value: run1-etcd-ready.prod.svc:2379=run1-etcd-0.prod.svc,run1-etcd-1.prod.svc,run1-etcd-2.prod.svc
            - name: EVERSTEP_ETCD_SCHEME
              valueFrom:
                configMapKeyRef: {name: run1-etcd-scheme, key: scheme}
            - {name: EVERSTEP_ETCD_CERTIFICATES, value: /etc/everstep-etcd}
            - name: CUDA_DEVICE_MAX_CONNECTIONS
              value: "1"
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
              mountPath: /data
            - name: etcd-tls
              mountPath: /etc/everstep-etcd
              readOnly: true
      volumes:
        - name: job
          configMap:
            name: run1-job
        - name: scratch
          emptyDir: {}
        - name: etcd-tls
          secret:
            secretName: run1-etcd-tls
        - name: run
          persistentVolumeClaim:
            claimName: team-data
# disruption-budgets.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
# etcd-certificate.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: run1-etcd-setup
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd-setup
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: run1-etcd-setup
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd-setup
rules:
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
  - {apiGroups: [apps], resources: [controllerrevisions], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: run1-etcd-setup
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd-setup
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: run1-etcd-setup}
subjects:
  - {kind: ServiceAccount, name: run1-etcd-setup, namespace: prod}
---
# The other pods wait for what this Job creates. It stays afterward, or Argo CD would create it again.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job is immutable.
  name: run1-etcd-setup-39650e1e
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: etcd-setup
spec:
  template:
    metadata:
      labels:
        helm.sh/chart: everstep-0.11.0
        app.kubernetes.io/version: "0.11.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/instance: run1
        app.kubernetes.io/component: etcd-setup
    spec:
      restartPolicy: Never
      serviceAccountName: run1-etcd-setup
      automountServiceAccountToken: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      
      containers:
        - name: etcd-setup
          image: registry.example.com/megatron:1
          imagePullPolicy: IfNotPresent
          command:
            - python3
            - -c
            - |
              """Creates the bundled etcd's certificate and chooses its scheme, where Helm only renders the chart.
              
              Such a rendering can neither remember a certificate nor see whether an etcd already runs without
              TLS. This program runs in the cluster, and never changes what it or Helm has created before. It is
              part of the chart, so that it also works in the image of a job that an earlier chart has installed.
              """
              
              import json
              import re
              import subprocess
              import sys
              from http import HTTPStatus
              
              from kubernetes import client, config
              
              OPENSSL = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256
                  -pkeyopt ec_param_enc:named_curve -nodes -days 3650 -config /dev/stdin -keyout /dev/stdout"""
              
              
              def certificate(hosts):
                  """Return the files of a self-signed certificate, which members and clients share."""
                  settings = f"""
                      [req]
                      prompt = no
                      distinguished_name = name
                      x509_extensions = extensions
                      [name]
                      CN = everstep
                      [extensions]
                      basicConstraints = CA:TRUE
                      subjectAltName = IP:127.0.0.1,{",".join(f"DNS:{host}" for host in hosts)}
                  """
                  made = subprocess.check_output(OPENSSL.split(), input=settings, text=True)
                  blocks = re.finditer(r"-----BEGIN [A-Z ]*?(KEY|CERTIFICATE)-----[^-]+-----END [A-Z ]+-+", made)
                  pem = {block[1]: f"{block[0]}\n" for block in blocks}
                  return {"ca.crt": pem["CERTIFICATE"], "tls.crt": pem["CERTIFICATE"], "tls.key": pem["KEY"]}
              
              
              def owners_without_tls(api, namespace, selector):
                  """Return references to etcd's StatefulSet if it has ever run without TLS."""
                  # The StatefulSet itself already has the new arguments.
                  apps = client.AppsV1Api(api)
                  for revision in apps.list_namespaced_controller_revision(
                      namespace, label_selector=selector
                  ).items:
                      if "--listen-client-urls=http://" in json.dumps(revision.data):
                          return [
                              {"apiVersion": it.api_version, "kind": it.kind, "name": it.name, "uid": it.uid}
                              for it in revision.metadata.owner_references or ()
                          ]
                  return None
              
              
              def create(request, namespace, body):
                  name = body["metadata"]["name"]
                  try:
                      request(namespace, body)
                      print(f"Created {name}.")
                  except client.ApiException as error:
                      if error.status != HTTPStatus.CONFLICT:
                          raise
                      print(f"{name} exists, and stays as it is.")
              
              
              def main(namespace, selector, hosts, secret, scheme):
                  settings = client.Configuration()
                  settings.proxy = None  # A site's proxy leads to the internet, and not to its API server.
                  config.load_config(client_configuration=settings)
                  api = client.ApiClient(settings)
                  core = client.CoreV1Api(api)
                  create(core.create_namespaced_secret, namespace, secret | {"stringData": certificate(hosts)})
                  owners = owners_without_tls(api, namespace, selector)
                  if owners is not None:
                      # Kubernetes then deletes the choice with this etcd, and the next install has TLS.
                      scheme["metadata"]["ownerReferences"] = owners
                      scheme["data"]["scheme"] = "http"
                      print(
                          "WARNING: This job's etcd was installed without TLS, and stays so. To protect it, run "
                          "`everstep stop --save`, delete the release, and install it again."
                      )
                  create(core.create_namespaced_config_map, namespace, scheme)
              
              
              if __name__ == "__main__":
                  main(**json.loads(sys.argv[1]))
          args: ["{\"hosts\":[\"run1-etcd.prod.svc\",\"run1-etcd-ready.prod.svc\",\"run1-etcd-0.run1-etcd-peers.prod.svc\",\"run1-etcd-1.run1-etcd-peers.prod.svc\",\"run1-etcd-2.run1-etcd-peers.prod.svc\"],\"namespace\":\"prod\",\"scheme\":{\"data\":{\"scheme\":\"https\"},\"metadata\":{\"annotations\":{\"meta.helm.sh/release-name\":\"run1\",\"meta.helm.sh/release-namespace\":\"prod\"},\"labels\":{\"app.kubernetes.io/managed-by\":\"Helm\"},\"name\":\"run1-etcd-scheme\"}},\"secret\":{\"immutable\":true,\"metadata\":{\"annotations\":{\"meta.helm.sh/release-name\":\"run1\",\"meta.helm.sh/release-namespace\":\"prod\"},\"labels\":{\"app.kubernetes.io/managed-by\":\"Helm\"},\"name\":\"run1-etcd-tls\"},\"type\":\"kubernetes.io/tls\"},\"selector\":\"app.kubernetes.io/name=everstep,app.kubernetes.io/instance=run1,app.kubernetes.io/component=etcd\"}"]
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
# etcd.yaml
# A member keeps this address when its pod restarts, so clients reconnect without waiting for DNS.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd-0
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
# This is the name in store.endpoints and in certificates.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd-ready
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
# This Service is for etcdctl.
apiVersion: v1
kind: Service
metadata:
  name: run1-etcd
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
        helm.sh/chart: everstep-0.11.0
        app.kubernetes.io/version: "0.11.0"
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
          image: gcr.io/etcd-development/etcd:v3.6.18
          command: [etcd]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=$(EVERSTEP_ETCD_SCHEME)://0.0.0.0:2379
            - --advertise-client-urls=$(EVERSTEP_ETCD_SCHEME)://$(POD_NAME).run1-etcd-peers.prod.svc:2379
            - --listen-peer-urls=$(EVERSTEP_ETCD_SCHEME)://0.0.0.0:2380
            - --initial-advertise-peer-urls=$(EVERSTEP_ETCD_SCHEME)://$(POD_NAME).run1-etcd-peers.prod.svc:2380
            - --initial-cluster=run1-etcd-0=$(EVERSTEP_ETCD_SCHEME)://run1-etcd-0.run1-etcd-peers.prod.svc:2380,run1-etcd-1=$(EVERSTEP_ETCD_SCHEME)://run1-etcd-1.run1-etcd-peers.prod.svc:2380,run1-etcd-2=$(EVERSTEP_ETCD_SCHEME)://run1-etcd-2.run1-etcd-peers.prod.svc:2380
            - --initial-cluster-token=prod-run1
            # The plan of a large job exceeds etcd's default limit of 1.5 MB.
            - --max-request-bytes=67108864
            - --auto-compaction-mode=revision
            - --auto-compaction-retention=100000
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --client-cert-auth
            - --trusted-ca-file=/etc/everstep-etcd/ca.crt
            - --cert-file=/etc/everstep-etcd/tls.crt
            - --key-file=/etc/everstep-etcd/tls.key
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/etc/everstep-etcd/ca.crt
            - --peer-cert-file=/etc/everstep-etcd/tls.crt
            - --peer-key-file=/etc/everstep-etcd/tls.key
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: EVERSTEP_ETCD_SCHEME
              valueFrom:
                configMapKeyRef: {name: run1-etcd-scheme, key: scheme}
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
            - name: etcd-tls
              mountPath: /etc/everstep-etcd
              readOnly: true
      volumes:
        - name: etcd-tls
          secret:
            secretName: run1-etcd-tls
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    script:
      arguments: |
        --num-layers 32 --hidden-size 4096 --num-attention-heads 32
        --seq-length 4096 --max-position-embeddings 4096
        --tensor-model-parallel-size 8 --use-distributed-optimizer --bf16
        --micro-batch-size 1 --global-batch-size 512 --train-iters 100000 --lr 3e-4
        --tokenizer-type HuggingFaceTokenizer --tokenizer-model /data/tokenizer
        --data-path /data/corpus_text_document --split 99,1,0 --eval-interval 1000 --eval-iters 10
        --save /data/checkpoints --load /data/checkpoints --save-interval 1000
      path: /opt/Megatron-LM/pretrain_gpt.py
    store:
      endpoints:
      - run1-etcd-ready.prod.svc:2379
      kind: etcd
# network-policy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: run1
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: run1-controller}
subjects:
  - {kind: ServiceAccount, name: run1-controller, namespace: prod}
# service-accounts.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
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
    seccompProfile:
      type: RuntimeDefault
  
  containers:
    - name: status
      image: registry.example.com/megatron:1
      command:
        - bash
        - -c
        - |
          everstep status /etc/everstep/job.yaml
          [ $? -le 1 ] && everstep status /etc/everstep/job.yaml --json |
            grep -E '"condition":"(stepping|completed|saved)"' > /dev/null
      env:
        - {name: HOME, value: /tmp}
        - {name: EVERSTEP_JOIN, value: "1"}
        - {name: EVERSTEP_IMAGE, value: "registry.example.com/megatron:1"}
        - name: EVERSTEP_ETCD_MEMBERS
          value: run1-etcd-ready.prod.svc:2379=run1-etcd-0.prod.svc,run1-etcd-1.prod.svc,run1-etcd-2.prod.svc
        - name: EVERSTEP_ETCD_SCHEME
          valueFrom:
            configMapKeyRef: {name: run1-etcd-scheme, key: scheme}
        - {name: EVERSTEP_ETCD_CERTIFICATES, value: /etc/everstep-etcd}
        - name: CUDA_DEVICE_MAX_CONNECTIONS
          value: "1"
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
          mountPath: /data
        - name: etcd-tls
          mountPath: /etc/everstep-etcd
          readOnly: true
  volumes:
    - name: job
      configMap:
        name: run1-job
    - name: scratch
      emptyDir: {}
    - name: etcd-tls
      secret:
        secretName: run1-etcd-tls
    - name: run
      emptyDir: {}
# upgrade.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: run1-upgrade
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: upgrade
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: run1-upgrade
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: upgrade
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, deletecollection]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: run1-upgrade
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: upgrade
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: run1-upgrade}
subjects:
  - {kind: ServiceAccount, name: run1-upgrade, namespace: prod}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job is immutable, and tools that only render the chart do not delete the previous one.
  name: run1-upgrade-a5eb3687
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: upgrade
  annotations:
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  ttlSecondsAfterFinished: 300
  # This ends an upgrade whose image cannot be pulled.
  activeDeadlineSeconds: 7200
  backoffLimit: 3
  podFailurePolicy:
    rules:
      # An update that was refused or reverted is not tried again.
      - action: FailJob
        onPodConditions: []
        onExitCodes: {containerName: upgrade, operator: In, values: [2, 4]}
  template:
    metadata:
      annotations:
        checksum/job: 8507570542618dbcedd469f038eb3dbbd3df5e56181d434de51636fcf91c32a7
      labels:
        app.kubernetes.io/component: upgrade
        app.kubernetes.io/instance: run1
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/version: 0.11.0
        helm.sh/chart: everstep-0.11.0
    spec:
      automountServiceAccountToken: true
      containers:
      - args:
        - --run-dir
        - /data/everstep/run1
        - --image=$(EVERSTEP_IMAGE)
        - --namespace=prod
        - --controllers=app.kubernetes.io/name=everstep,app.kubernetes.io/instance=run1,app.kubernetes.io/component=controller
        - --checksum=194a1699af61394627ea431419395da7e1c7b394bf13f5cc87804d7ce660db9b
        command:
        - everstep
        - upgrade
        - /etc/everstep/job.yaml
        env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: EVERSTEP_KUBE_NAMESPACE
          value: prod
        - name: EVERSTEP_KUBE_PODS
          value: app.kubernetes.io/name=everstep,app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent
        - name: EVERSTEP_KUBE_ETCD_PODS
          value: app.kubernetes.io/name=everstep,app.kubernetes.io/instance=run1,app.kubernetes.io/component=etcd
        - name: EVERSTEP_KUBE_GPU_RESOURCE
          value: nvidia.com/gpu
        - name: HOME
          value: /tmp
        - name: EVERSTEP_JOIN
          value: "1"
        - name: EVERSTEP_IMAGE
          value: registry.example.com/megatron:1
        - name: EVERSTEP_ETCD_MEMBERS
          value: run1-etcd-ready.prod.svc:2379=run1-etcd-0.prod.svc,run1-etcd-1.prod.svc,run1-etcd-2.prod.svc
        - name: EVERSTEP_ETCD_SCHEME
          valueFrom:
            configMapKeyRef:
              key: scheme
              name: run1-etcd-scheme
        - name: EVERSTEP_ETCD_CERTIFICATES
          value: /etc/everstep-etcd
        - name: CUDA_DEVICE_MAX_CONNECTIONS
          value: "1"
        image: registry.example.com/megatron:1
        imagePullPolicy: IfNotPresent
        name: upgrade
        resources:
          limits:
            memory: 4Gi
          requests:
            cpu: "1"
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /etc/everstep
          name: job
          readOnly: true
        - mountPath: /tmp
          name: scratch
        - mountPath: /data
          name: run
        - mountPath: /etc/everstep-etcd
          name: etcd-tls
          readOnly: true
      restartPolicy: Never
      securityContext:
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: run1-upgrade
      terminationGracePeriodSeconds: 1
      volumes:
      - configMap:
          name: run1-job
        name: job
      - emptyDir: {}
        name: scratch
      - name: etcd-tls
        secret:
          secretName: run1-etcd-tls
      - name: run
        persistentVolumeClaim:
          claimName: team-data
