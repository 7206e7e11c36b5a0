# NOTES.txt
Job run1 runs on 130 nodes with 8 GPUs each.

To see the job's status:
  kubectl -n prod exec deploy/run1-controller -- everstep status /var/lib/everstep/run

To follow failures, plans and recoveries:
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=controller

To change the settings or the image, stop the job, upgrade the release, and restart the agents:
  kubectl -n prod exec deploy/run1-controller -- everstep stop /etc/everstep/job.yaml --save
  helm upgrade run1 ...
  kubectl -n prod delete pod -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent

Uninstalling the release keeps the PersistentVolumeClaim run1-run and its checkpoints.
# agents.yaml
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
    kueue.x-k8s.io/queue-name: pretraining
  annotations:
    everstep/pods: 26a9877d3e8461a164aa665ad95c4b326e5a2e1f95b99d1fab7067994e0c98fd
spec:
  replicatedJobs:
    - name: nodes
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 130
          parallelism: 130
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
                helm.sh/chart: everstep-0.7.0
                app.kubernetes.io/version: "0.7.0"
                app.kubernetes.io/managed-by: Helm
                app.kubernetes.io/name: everstep
                app.kubernetes.io/instance: run1
                app.kubernetes.io/component: agent
            spec:
              serviceAccountName: run1-agent
              automountServiceAccountToken: false
              # On SIGTERM the agent drains its node, which takes until the current step is done.
              terminationGracePeriodSeconds: 55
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
              
              priorityClassName: pretraining
              runtimeClassName: nvidia
              tolerations:
                - key: node.kubernetes.io/not-ready
                  operator: Exists
                  effect: NoExecute
                  tolerationSeconds: 30
                - key: node.kubernetes.io/unreachable
                  operator: Exists
                  effect: NoExecute
                  tolerationSeconds: 30
              affinity:
                podAntiAffinity:
                  requiredDuringSchedulingIgnoredDuringExecution:
                    - topologyKey: kubernetes.io/hostname
                      labelSelector:
                        matchLabels:
                          app.kubernetes.io/name: everstep
                          app.kubernetes.io/instance: run1
                          app.kubernetes.io/component: agent
                podAffinity:
                  preferredDuringSchedulingIgnoredDuringExecution:
                    - weight: 100
                      podAffinityTerm:
                        topologyKey: nvidia.com/gpu.clique
                        labelSelector:
                          matchLabels:
                            app.kubernetes.io/name: everstep
                            app.kubernetes.io/instance: run1
                            app.kubernetes.io/component: agent
              containers:
                - name: agent
                  image: everstep:0.7.0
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
                  securityContext:
                    allowPrivilegeEscalation: false
                    readOnlyRootFilesystem: true
                    capabilities:
                      drop: [ALL]
                  resources:
                    limits:
                      memory: 1800Gi
                      nvidia.com/gpu: 8
                      rdma/hca: 8
                    requests:
                      cpu: "90"
                      memory: 1Ti
                  volumeMounts:
                    - name: job
                      mountPath: /etc/everstep
                      readOnly: true
                    - name: scratch
                      mountPath: /tmp
                    - name: run
                      mountPath: /var/lib/everstep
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
                    secretName: etcd-client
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
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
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
        helm.sh/chart: everstep-0.7.0
        app.kubernetes.io/version: "0.7.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/instance: run1
        app.kubernetes.io/component: controller
      annotations:
        checksum/job: fef8fa09fcbb3b28fbfb1485af7a32b8af40d1a50a056fd86c5896501d7569cf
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
          image: everstep:0.7.0
          imagePullPolicy: IfNotPresent
          command: [everstep, controller, /etc/everstep/job.yaml]
          args: [--run-dir, /var/lib/everstep/run, --name, $(POD_NAME), --linger]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: HOME, value: /tmp}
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
            secretName: etcd-client
        - name: run
          persistentVolumeClaim:
            claimName: run1-run
# disruption-budgets.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
spec:
  minAvailable: 129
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
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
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
# job-config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-job
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: job
data:
  job.yaml: |
    checkpoint:
      local:
        directory: /tmp/checkpoints
    cluster:
      devices_per_node: 8
      nodes: 130
      return_timeout_seconds: 86400
      spare_devices: 16
      start_timeout_seconds: 1800
    data:
      kind: text
      path: /var/lib/everstep/data
    job: run1
    metrics:
      agent_port: 9401
      port: 9400
    model:
      ffn_hidden_size: 28672
      hidden_size: 8192
      num_attention_heads: 64
      num_layers: 80
      num_query_groups: 8
      peak_flops: 989000000000000
      vocab_size: 128256
    parallel:
      pipeline: 8
      replicas: 16
      sequence_parallel: true
      tensor: 8
    store:
      ca: /etc/everstep-etcd/ca.crt
      cert: /etc/everstep-etcd/tls.crt
      endpoints:
      - etcd.infrastructure.svc:2379
      key: /etc/everstep-etcd/tls.key
      kind: etcd
      prefix: /pretraining
    train:
      dtype: bfloat16
      global_batch_size: 1024
      micro_batch_size: 1
      seq_length: 8192
      steps: 500000
# monitoring.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-failures
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-failures.json: "{\n  \"annotations\": {},\n  \"description\": \"The kinds, locations and cost of failures.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"link\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Failures in the last hour. Each failure is one GPU or process.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (kind) (increase(everstep:failures_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{kind}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Failures by kind\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A fatal failure removes the GPU. A transient failure only restarts its process.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (severity) (increase(everstep:failures_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{severity}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Failures by severity\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"CONTINUE means that no worker had to be replaced. RESTORE means that the job rolled back to a checkpoint.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (action) (increase(everstep:plans_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{action}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Recovery actions\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Failures in the selected time range. Replace a GPU that stays at the top.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"topk(10, sum by (job, device) (increase(everstep_device_failures_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__range])) > 0)\",\n          \"instant\": true,\n          \"legendFormat\": \"{{device}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"GPUs with the most failures\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A GPU's compute time relative to its peers. Above 1.1, the others wait for it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 12,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, device) (everstep_device_slowness_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{device}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Slowest GPUs\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The count over all nodes falls with each failure, and should rise again.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (everstep_workers{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Ready workers\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The recoveries of the last hour. The mean is exact, while the percentile is estimated from buckets.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 12,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (kind) (increase(everstep:recovery_seconds_sum{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])) / (sum by (kind) (increase(everstep:recovery_seconds_count{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])) > 0)\",\n          \"legendFormat\": \"{{kind}}: mean\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"histogram_quantile(0.9, sum by (kind, le) (increase(everstep:recovery_seconds_bucket{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))) > 0\",\n          \"legendFormat\": \"{{kind}}: 90th percentile\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Time to recover, by kind of failure\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Seconds without training in the last hour. If detect is long, check the timeouts under health. On Megatron's loop, rebuild runs your script until it has built the model, and reshard loads the state. On everstep's loop, both depend on the network.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 20,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (phase) (increase(everstep:recovery_phase_seconds_sum{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{phase}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Recovery time by phase\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"no_copy means that all copies of the state were lost, which should never happen. rollback means that the job rolled back on purpose.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (reason) (increase(everstep:steps_lost_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{reason}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Committed steps repeated\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Each interrupted step costs the samples that no replica kept.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:steps_redone_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"steps\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"sum by (job) (increase(everstep:samples_redone_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"samples\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Interrupted work\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Counts of the last hour. Unequal replicas mean that a GPU computes wrong results.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:loss_spikes_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"loss spikes\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"sum by (job) (increase(everstep:rollbacks_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"rollbacks\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"sum by (job) (increase(everstep:batches_skipped_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"batches skipped\",\n          \"refId\": \"C\"\n        },\n        {\n          \"expr\": \"sum by (job) (increase(everstep:updates_skipped_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"updates skipped\",\n          \"refId\": \"D\"\n        },\n        {\n          \"expr\": \"sum by (job) (increase(everstep:replicas_unequal_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"replicas unequal\",\n          \"refId\": \"E\"\n        }\n      ],\n      \"title\": \"Numerical faults\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Occasional changes are normal. If there are many in an hour, check the store.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 32\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:leader_changes_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"changes\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Leader changes\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The amount by which wall clocks were changed. The journal uses the job's own clock.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 32\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_clock_skew_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Clock skew\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values(everstep_leader, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"job\",\n        \"multi\": true,\n        \"name\": \"job\",\n        \"query\": \"label_values(everstep_leader{cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"browser\",\n  \"title\": \"everstep: failures\",\n  \"uid\": \"everstep-failures\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-fleet
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-fleet.json: "{\n  \"annotations\": {},\n  \"description\": \"The state, goodput and throughput of every job.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"link\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Check any job that has halted, or has been recovering for minutes.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, phase) (everstep_phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) == 1\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}: {{phase}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Job phase\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The time that the steps of the last hour would have taken at full speed, as a fraction of that hour, or of a younger job's life. Missing GPUs, stragglers, recoveries, saves and validation all lower it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_goodput_last_hour_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) or max by (job) (everstep:goodput:ratio_rate1h{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Goodput, last hour\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The job is stalled if this time is many times its step time.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"time() - max by (job) (everstep_trained_timestamp_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} or everstep_last_commit_timestamp_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Time since the last step\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The rate falls when GPUs are missing or slow.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (rate(everstep_tokens_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[10m]))\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Tokens per second\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The GPU count includes lost GPUs but not spares, so a failure lowers this rate.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_tokens_per_second_per_gpu{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Tokens per second per GPU\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The GPU count includes lost GPUs but not spares, so a failure lowers this rate.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_flops_per_second_per_gpu{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) / 1e12\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"TFLOP/s per GPU\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The mean time without training per recovery.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"everstep:mttr_seconds:1d{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Mean time to recover, last day\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"If one kind hits all jobs at once, check their shared infrastructure.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"3600 * sum by (kind) (everstep:failures:rate1h{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{kind}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Failures per hour, by kind\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Each missing worker costs the job the throughput of one GPU.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_slots{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", state=\\\"vacant\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Missing workers\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The everstep version of each job.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (name, version) (everstep_info{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{name}}: {{version}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Versions\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Replicas that lost a GPU and still train, on Megatron's loop. A job that allows no guests drops such replicas, and everstep status says why.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_guests{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: guests\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_guest_samples_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: fraction of samples\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_guests_allowed{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: allowed\",\n          \"refId\": \"C\"\n        }\n      ],\n      \"title\": \"Reduced replicas (guests)\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"What recoveries on Megatron's loop have kept so far. everstep status says why the last one kept no more.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, origin) (everstep_recovered_ranks_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: {{origin}} ranks\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"max by (job, origin) (everstep_recovered_communicators_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: {{origin}} communicators\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_in_place_fallbacks_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: fallbacks\",\n          \"refId\": \"C\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_warm_spares{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: warm spares\",\n          \"refId\": \"D\"\n        }\n      ],\n      \"title\": \"Recoveries in place\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"What jobs on Megatron's loop do without. everstep status gives the reasons.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 32\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, subject) (everstep_bans{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: {{subject}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Bans\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values(everstep_leader, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"job\",\n        \"multi\": true,\n        \"name\": \"job\",\n        \"query\": \"label_values(everstep_leader{cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"browser\",\n  \"title\": \"everstep: all jobs\",\n  \"uid\": \"everstep-fleet\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-job
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-job.json: "{\n  \"annotations\": {\n    \"list\": [\n      {\n        \"builtIn\": 0,\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"enable\": true,\n        \"expr\": \"sum by (action) (increase(everstep:plans_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval])) > 0\",\n        \"hide\": false,\n        \"iconColor\": \"red\",\n        \"name\": \"Plans\"\n      }\n    ]\n  },\n  \"description\": \"The details of one job. Each annotation marks a new plan after a failure or a repair.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"link\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The last finished step.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_trained_step{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} or everstep_step{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Step\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The time that the steps of the last hour would have taken at full speed, as a fraction of that hour, or of a younger job's life. Missing GPUs, stragglers, recoveries, saves and validation all lower it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 4,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_goodput_last_hour_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) or max by (job) (everstep:goodput:ratio_rate1h{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Goodput, last hour\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A value below 100% means that GPUs are missing.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_throughput_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Planned throughput\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The number of the current plan, which grows whenever a GPU fails or returns.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 12,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_generation{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Generation\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"If all processes are killed, the job repeats this much work. Until the first save, the age counts from the job's start.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_checkpoint_age_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", tier=\\\"shared\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Checkpoint age\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"There should be one leader. Without a leader, the next failure stops the job.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 20,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (everstep_leader{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Leading controllers\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A gap means that the loss was NaN or infinite.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 4\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_trained_loss{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} or everstep_loss{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"loss\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Loss\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The norm before clipping. A rise often precedes a loss spike.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 4\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_gradient_norm{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"norm\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Gradient norm\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Fractions of the wall time. Only productive time counts as goodput. Degraded time is the cost of missing GPUs.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 4\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (state) (increase(everstep:state_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])) / on () group_left () sum(increase(everstep:state_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Time breakdown\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The time between commits. If the 90th percentile is far above the median, look for stragglers or recoveries.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 12\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"histogram_quantile(0.5, sum by (le) (rate(everstep_step_seconds_bucket{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval])))\",\n          \"legendFormat\": \"median\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"histogram_quantile(0.9, sum by (le) (rate(everstep_step_seconds_bucket{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval])))\",\n          \"legendFormat\": \"90th percentile\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_usual_step_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"usual, with all GPUs\",\n          \"refId\": \"C\"\n        }\n      ],\n      \"title\": \"Step time\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The rate falls when GPUs are missing or slow.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 12\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (rate(everstep_tokens_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[10m]))\",\n          \"legendFormat\": \"tokens/s\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Tokens per second\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The model's FLOP/s divided by the peak of all the job's GPUs, including lost ones. Set model.peak_flops for a GPU that everstep does not know.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 12\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_model_flops_utilization_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"MFU\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"MFU\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The peak memory that torch has allocated on the fullest GPU. The peak rises when a replica runs at a reduced TP degree.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"bytes\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 20\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_peak_memory_bytes{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"peak\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Peak memory\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A replica below its full TP degree has lost GPUs, and continues without them.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 20\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (degree) (everstep_replicas{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{degree}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Replicas by TP degree\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A vacant slot has no worker. Without spares, the next failure leaves a slot vacant.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 20\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (state) (everstep_slots{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"max by (state) (everstep_teams{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"EP groups {{state}}\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Slots (TP ranks)\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"collapsed\": false,\n      \"gridPos\": {\n        \"h\": 1,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 28\n      },\n      \"id\": 0,\n      \"panels\": [],\n      \"title\": \"Checkpoints\",\n      \"type\": \"row\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The fraction of time that training waits for saves. Above 0.1%, check the disks and the save interval.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 29\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (rate(everstep_checkpoint_stall_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval]))\",\n          \"legendFormat\": \"stall\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Checkpoint stalls\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Minutes with write errors in the last hour. Training continues, and log lines are buffered in memory.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 12,\n        \"y\": 29\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:journal_write_errors_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"minutes\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Write errors in the run directory\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"collapsed\": false,\n      \"gridPos\": {\n        \"h\": 1,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 37\n      },\n      \"id\": 0,\n      \"panels\": [],\n      \"title\": \"Nodes and store\",\n      \"type\": \"row\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"An unregistered agent cannot reach the store, or was declared lost.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 38\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (state) (everstep_agent_state{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Agents by state\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A failed GPU stays unused until its driver reports it as healthy.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 38\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (state) (everstep_device_state{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"GPUs by state\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The slowest round trip. Above one second, agents are about to lose their leases.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 38\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_store_round_trip_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"round trip\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"min by (job) (everstep_lease_remaining_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"shortest lease\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Store (etcd) latency\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Processes of other jobs, or unknown clients, in the last hour. See docs/security.md.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 46\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep_refused_messages_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Clients rejected at the agents' ports\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values(everstep_leader, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": false,\n        \"label\": \"job\",\n        \"multi\": false,\n        \"name\": \"job\",\n        \"query\": \"label_values(everstep_leader{cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"browser\",\n  \"title\": \"everstep: one job\",\n  \"uid\": \"everstep-job\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-snapshots
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-snapshots.json: "{\n  \"annotations\": {},\n  \"description\": \"What the next failure would cost each job on Megatron's loop, and what its snapshots cost.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"link\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"From 1 (restarts) to 4 (reduced TP). everstep status says why it is not higher.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, level) (everstep_protection_level{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: {{level}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Level of protection\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A failure repeats at most this much training. A few step times are normal.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_age_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Snapshot age\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The nodes that hold each snapshot. At 1, a lost node sends the job back to its last checkpoint. At 0, any failure does.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_copies{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Snapshot copies\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"What snapshots add to the step time. megatron.max_snapshot_overhead limits it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_overhead_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Snapshot cost\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Above 1, a failure repeats more steps, and everstep status names the cause.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_interval_steps{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Steps between snapshots\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Each rank keeps 3 snapshots, or 2 if host memory is short.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_buffers{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Snapshots in host memory\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values(everstep_leader, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"job\",\n        \"multi\": true,\n        \"name\": \"job\",\n        \"query\": \"label_values(everstep_leader{cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"browser\",\n  \"title\": \"everstep: snapshots\",\n  \"uid\": \"everstep-snapshots\"\n}\n"
# network-policy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: run1
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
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
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: run
  annotations:
    # Checkpoints outlive the release.
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteMany]
  storageClassName: shared-fast
  resources:
    requests:
      storage: 100Ti
# service-accounts.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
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
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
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
    helm.sh/chart: everstep-0.7.0
    app.kubernetes.io/version: "0.7.0"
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
      image: everstep:0.7.0
      command: [everstep, status, /etc/everstep/job.yaml]
      env:
        - {name: HOME, value: /tmp}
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
        secretName: etcd-client
    - name: run
      emptyDir: {}
