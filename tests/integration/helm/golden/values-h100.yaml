# NOTES.txt
Job run1 runs on 130 nodes with 8 devices each.

How it is doing:
  kubectl -n prod exec deploy/run1-controller -- everstep status /var/lib/everstep/run

All processes of a job run the same configuration. To change it, end the job with a checkpoint, and
start its pods again; it goes on where it was:
  kubectl -n prod exec deploy/run1-controller -- everstep stop /etc/everstep/job.yaml --save
  helm upgrade run1 ...
  kubectl -n prod delete pod -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent

The claim run1-run with its checkpoints stays when the release is uninstalled.
# agents.yaml
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
    kueue.x-k8s.io/queue-name: pretraining
  annotations:
    everstep/pods: 4f2dd3a81c4cb60edbf9334bd2f917034f16a8e1a0acc87daaa79137c18858e1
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
                # Early schemas require it.
                onPodConditions: []
                onExitCodes:
                  containerName: agent
                  operator: In
                  values: [75]
          template:
            metadata:
              labels:
                helm.sh/chart: everstep-0.4.0
                app.kubernetes.io/version: "0.4.0"
                app.kubernetes.io/managed-by: Helm
                app.kubernetes.io/name: everstep
                app.kubernetes.io/instance: run1
                app.kubernetes.io/component: agent
            spec:
              serviceAccountName: run1-agent
              automountServiceAccountToken: false
              # The agent hands its work over on SIGTERM, which takes until the step in flight is over.
              terminationGracePeriodSeconds: 55
              restartPolicy: Never
              securityContext:
                runAsNonRoot: true
                runAsUser: 10001
                runAsGroup: 10001
                fsGroup: 10001
                # Looking at each file of a run would take minutes.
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
                  image: everstep:0.4.0
                  imagePullPolicy: IfNotPresent
                  command: [everstep, agent, /etc/everstep/job.yaml]
                  args:
                    - --node=auto
                    - --run-dir=/var/lib/everstep/run
                    - --drained-exit-code=75
                  env:
                    # Others reach it at its address: no name of a pod has to be looked up.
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
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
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
        helm.sh/chart: everstep-0.4.0
        app.kubernetes.io/version: "0.4.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: everstep
        app.kubernetes.io/instance: run1
        app.kubernetes.io/component: controller
      annotations:
        checksum/job: fef8fa09fcbb3b28fbfb1485af7a32b8af40d1a50a056fd86c5896501d7569cf
    spec:
      serviceAccountName: run1-controller
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Looking at each file of a run would take minutes.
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
          image: everstep:0.4.0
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
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
spec:
  minAvailable: 129
  # Pods of a job that is over are not ready, and must not keep their machines from being drained.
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
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: controller
spec:
  minAvailable: 1
  # Pods of a job that is over are not ready, and must not keep their machines from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: run1
      app.kubernetes.io/component: controller
# etcd.yaml

# job-config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-job
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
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
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-failures
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-failures.json: "{\n  \"annotations\": {},\n  \"description\": \"What fails, where, and what it costs.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"link\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Each is one device or process.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (kind) (increase(everstep:failures_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{kind}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Failures by kind\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Fatal ones take the device out; transient ones only its process.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (severity) (increase(everstep:failures_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{severity}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Failures by severity\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"CONTINUE: nobody had to be replaced. RESTORE: the job went back to a checkpoint.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (action) (increase(everstep:plans_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{action}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"What plans do about them\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Failures in the chosen time. Replace a device that stays at the top.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"topk(10, sum by (job, device) (increase(everstep_device_failures_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__range])) > 0)\",\n          \"instant\": true,\n          \"legendFormat\": \"{{device}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Devices that fail most\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Time for their own work over that of their peers. Above 1.1 others wait for it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 12,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, device) (everstep_device_slowness_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{device}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Slowest devices\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"On all nodes. It falls with each failure, and should rise again.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (everstep_workers{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Workers that are ready\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"90 % of the recoveries of the last hour took less.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 12,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"histogram_quantile(0.9, sum by (kind, le) (increase(everstep_recovery_seconds_bucket{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"{{kind}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Time to recover, by kind of failure\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Seconds without work in an hour. Detect: see the deadlines in health. Rebuild and reshard: see the network.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 20,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (phase) (increase(everstep:recovery_phase_seconds_sum{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{phase}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Recoveries by phase\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"no_copy: nobody had their state any more, which should never happen. rollback: on purpose.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (reason) (increase(everstep:steps_lost_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{reason}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Committed steps taken again\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Each interrupted step costs the samples that no replica kept.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:steps_redone_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"steps\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"sum by (job) (increase(everstep:samples_redone_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"samples\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Interrupted work\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Steps in an hour. Unequal replicas: a device computes wrongly.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:updates_skipped_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"updates skipped\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"sum by (job) (increase(everstep:replicas_unequal_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"replicas unequal\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Wrong numbers\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Some are normal; many in an hour point at the store.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 32\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:leader_changes_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"changes\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Changes of the leader\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"By how much. Times of the journal are those of the job's own clock.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 32\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_clock_skew_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Clocks that were set\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values(everstep_leader, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"job\",\n        \"multi\": true,\n        \"name\": \"job\",\n        \"query\": \"label_values(everstep_leader{cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"browser\",\n  \"title\": \"everstep: failures\",\n  \"uid\": \"everstep-failures\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-fleet
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-fleet.json: "{\n  \"annotations\": {},\n  \"description\": \"One line for each job: is it training, and how much of its time is work?\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"link\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A job that recovers for minutes, or has halted, needs a look.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, phase) (everstep_phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) == 1\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}: {{phase}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"What jobs do\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The time that the steps of the last hour would have taken at full speed, as a share of that hour. Missing GPUs, stragglers, recoveries, saves and validation all lower it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"everstep:goodput:ratio_rate1h{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Goodput of the last hour\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Many times a step's length: the job stands still.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"time() - max by (job) (everstep_last_commit_timestamp_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Since the last commit\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"It falls where devices are missing or slow.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (rate(everstep_tokens_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval]))\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Tokens per second\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Lost GPUs count, so a failure lowers it. Spares do not count.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_tokens_per_second_per_gpu{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Tokens per second per GPU\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Lost GPUs count, so a failure lowers it. Spares do not count.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 8\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_flops_per_second_per_gpu{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) / 1e12\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"TFLOP/s per GPU\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Seconds without work for each recovery; usually below one.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"everstep:mttr_seconds:1d{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Mean time to recover, last day\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"One kind on all jobs at once points at what they share.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"3600 * sum by (kind) (everstep:failures:rate1h{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{kind}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Failures an hour, by kind\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Each costs the job the throughput of a device.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 16\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_slots{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", state=\\\"vacant\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Slots without a worker\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Jobs that run another version than the rest.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (name, version) (everstep_info{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{name}}: {{version}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Versions\",\n      \"transparent\": false,\n      \"type\": \"bargauge\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Damaged replicas that still train on Megatron's loop. A job that allows no guests drops such replicas, and everstep status says why.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 24\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_guests{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: guests\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_guest_samples_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: share of samples\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_guests_allowed{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}: allowed\",\n          \"refId\": \"C\"\n        }\n      ],\n      \"title\": \"Guests\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values(everstep_leader, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"job\",\n        \"multi\": true,\n        \"name\": \"job\",\n        \"query\": \"label_values(everstep_leader{cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"browser\",\n  \"title\": \"everstep: all jobs\",\n  \"uid\": \"everstep-fleet\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-job
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-job.json: "{\n  \"annotations\": {\n    \"list\": [\n      {\n        \"builtIn\": 0,\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"enable\": true,\n        \"expr\": \"sum by (action) (increase(everstep:plans_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval])) > 0\",\n        \"hide\": false,\n        \"iconColor\": \"red\",\n        \"name\": \"Plans\"\n      }\n    ]\n  },\n  \"description\": \"Everything about one job. The marks are new plans: something failed, or came back.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"link\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The newest committed one.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_step{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Step\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The time that the steps of the last hour would have taken at full speed, as a share of that hour. Missing GPUs, stragglers, recoveries, saves and validation all lower it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 4,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"everstep:goodput:ratio_rate1h{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Goodput, last hour\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Below 100 %: devices are missing.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_throughput_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Throughput of the plan\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Number of the newest plan. It grows with each failure and each return.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 12,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_generation{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Generation\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Its age. If all processes are killed, the job repeats this much work.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_checkpoint_age_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", tier=\\\"shared\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Newest checkpoint\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"It should be one. Without a leader the next failure stops the job.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 4,\n        \"w\": 4,\n        \"x\": 20,\n        \"y\": 0\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (everstep_leader{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"{{job}}\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Controllers that lead\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A gap: it was not finite.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 4\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_loss{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"loss\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Loss\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Before clipping. A rise comes before many spikes of the loss.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 4\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_gradient_norm{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"norm\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Gradient norm\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Shares of the wall time. Only productive counts as goodput; degraded is what missing GPUs cost.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 4\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (state) (increase(everstep:state_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])) / on () group_left () sum(increase(everstep:state_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Where the time goes\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"From commit to commit. The slowest tenth far above the median: stragglers, or recoveries.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 12\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"histogram_quantile(0.5, sum by (le) (rate(everstep_step_seconds_bucket{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval])))\",\n          \"legendFormat\": \"median\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"histogram_quantile(0.9, sum by (le) (rate(everstep_step_seconds_bucket{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval])))\",\n          \"legendFormat\": \"slowest tenth\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_usual_step_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"usual, with all devices\",\n          \"refId\": \"C\"\n        }\n      ],\n      \"title\": \"Time of a step\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"It falls where devices are missing or slow.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 12\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (rate(everstep_tokens_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval]))\",\n          \"legendFormat\": \"tokens/s\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Tokens per second\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The model's FLOP/s over the peak of all the job's GPUs, lost ones included. A GPU that everstep does not know needs model.peak_flops.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 12\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_model_flops_utilization_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"MFU\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"MFU\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The most that torch has allocated on the fullest GPU. It rises when a replica runs at a reduced degree.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"bytes\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 20\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_peak_memory_bytes{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"peak\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Peak memory\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A replica below its full degree has lost devices, and goes on without them.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 20\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (degree) (everstep_replicas{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{degree}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Replicas by degree\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Vacant ones lack a worker. Without spares the next failure leaves one vacant.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 20\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (state) (everstep_slots{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"max by (state) (everstep_teams{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"teams {{state}}\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Slots\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"collapsed\": false,\n      \"gridPos\": {\n        \"h\": 1,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 28\n      },\n      \"id\": 0,\n      \"panels\": [],\n      \"title\": \"Checkpoints\",\n      \"type\": \"row\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Seconds of each second. Above a thousandth, look at the disks and the interval.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 29\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (rate(everstep_checkpoint_stall_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__rate_interval]))\",\n          \"legendFormat\": \"stall\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Training stands still for saves\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Minutes. Training goes on, and what is to be written waits in memory.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 12,\n        \"y\": 29\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep:journal_write_errors_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"minutes\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"The run's files cannot be written\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"collapsed\": false,\n      \"gridPos\": {\n        \"h\": 1,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 37\n      },\n      \"id\": 0,\n      \"panels\": [],\n      \"title\": \"Nodes and store\",\n      \"type\": \"row\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Those that are unregistered do not reach the store, or were given up.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 38\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (state) (everstep_agent_state{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Agents by state\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Failed ones are out until their driver says that they are well.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 38\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (state) (everstep_device_state{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Devices by state\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Above a second, agents are about to lose their leases.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 38\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_store_round_trip_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"answer\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"min by (job) (everstep_lease_remaining_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"shortest lease\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"The store's slowest answer\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"In the last hour: processes of other jobs, or strangers. See docs/security.md.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 46\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (job) (increase(everstep_refused_messages_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Clients refused at the agents' ports\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values(everstep_leader, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": false,\n        \"label\": \"job\",\n        \"multi\": false,\n        \"name\": \"job\",\n        \"query\": \"label_values(everstep_leader{cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"browser\",\n  \"title\": \"everstep: a job\",\n  \"uid\": \"everstep-job\"\n}\n"
# network-policy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: run1
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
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
    # Workers connect to each other on ports that the kernel gives them.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: everstep
              app.kubernetes.io/instance: run1
    - ports:
        - {port: metrics, protocol: TCP}
# rights.yaml

# run-claim.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: run1-run
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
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
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: run1-controller
  labels:
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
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
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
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
    helm.sh/chart: everstep-0.4.0
    app.kubernetes.io/version: "0.4.0"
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
    # Looking at each file of a run would take minutes.
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  
  containers:
    - name: status
      image: everstep:0.4.0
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
