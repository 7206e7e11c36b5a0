# NOTES.txt
Job run1 runs on 130 nodes with 8 GPUs each.

To see the job's status:
  kubectl -n prod exec deploy/run1-controller -- everstep status /data/everstep/run1

To follow Megatron's log (its last rank prints the iterations, and may move to another pod):
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent --max-log-requests=260 --ignore-errors

To follow failures, plans and recoveries:
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=controller
  kubectl -n prod get events --watch --field-selector source=everstep

To change flags or the image, edit the values and run `helm upgrade`. If it fails, this says why:
  kubectl -n prod logs -f --tail=100 -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=upgrade

Uninstalling the release keeps the PersistentVolumeClaim team-data and its checkpoints.
# agents.yaml
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: run1-agent
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: agent
    kueue.x-k8s.io/queue-name: pretraining
  annotations:
    everstep/pods: e7514c2ab833db5b87150073783172d59b2a95a91a16837f3c587db0986bdbcd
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
              terminationGracePeriodSeconds: 630
              restartPolicy: Never
              securityContext:
                runAsNonRoot: true
                runAsUser: 10001
                runAsGroup: 10001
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
                    secretName: etcd-client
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
        checksum/job: 091c9e067432f506bda5d21c72076b02cde03d8a700743d8d70f2d5f632ab713
    spec:
      serviceAccountName: run1-controller
      # The leader stays for as long as nodes drain, in order to save the job.
      terminationGracePeriodSeconds: 630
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
            - name: EVERSTEP_KUBE_GPU_RESOURCE
              value: nvidia.com/gpu
            - {name: HOME, value: /tmp}
            - {name: EVERSTEP_JOIN, value: "1"}
            - {name: EVERSTEP_IMAGE, value: "registry.example.com/megatron:1"}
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
            secretName: etcd-client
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
    cluster:
      devices_per_node: 8
      nodes: 130
      return_timeout_seconds: 86400
      spare_devices: 16
      start_timeout_seconds: 1800
    job: run1
    metrics:
      agent_port: 9401
      port: 9400
    script:
      arguments: |
        --num-layers 80 --hidden-size 8192 --ffn-hidden-size 28672 --swiglu --disable-bias-linear
        --num-attention-heads 64 --group-query-attention --num-query-groups 8
        --seq-length 8192 --max-position-embeddings 8192 --position-embedding-type rope
        --tensor-model-parallel-size 8 --pipeline-model-parallel-size 8 --sequence-parallel
        --use-distributed-optimizer --bf16
        --micro-batch-size 1 --global-batch-size 1024 --train-iters 500000 --lr 1.5e-4
        --tokenizer-type HuggingFaceTokenizer --tokenizer-model /data/tokenizer
        --data-path /data/corpus_text_document --split 99,1,0 --eval-interval 1000 --eval-iters 10
        --save /data/checkpoints --load /data/checkpoints --save-interval 1000
      path: /opt/Megatron-LM/pretrain_gpt.py
    store:
      ca: /etc/everstep-etcd/ca.crt
      cert: /etc/everstep-etcd/tls.crt
      endpoints:
      - etcd.infrastructure.svc:2379
      key: /etc/everstep-etcd/tls.key
      kind: etcd
      prefix: /pretraining
# monitoring.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-failures
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-failures.json: "{\n  \"annotations\": {},\n  \"description\": \"Where a job loses time, and which GPUs are to blame.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"dashboards\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Fractions of the last hour. Only productive time counts as goodput. Degraded time is the cost of missing GPUs.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0,\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"quiesce\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"stop\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"leave\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"stop\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"rebuild\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"set up\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"reshard\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"load\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"first_step\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"first iteration\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"id\": 1,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"(sum by (state) (increase(everstep:state_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])) > 0) / scalar(sum by (job) (increase(everstep:state_seconds_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Time breakdown\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Seconds without training in the last hour. If detect is long, check the timeouts under health. Set up runs your script until it has built the model.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0,\n            \"fillOpacity\": 50,\n            \"stacking\": {\n              \"mode\": \"normal\"\n            }\n          },\n          \"unit\": \"s\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"quiesce\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"stop\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"leave\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"stop\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"rebuild\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"set up\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"reshard\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"load\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"first_step\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"first iteration\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"id\": 2,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sum by (phase) (increase(everstep:recovery_phase_seconds_sum{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h]))\",\n          \"legendFormat\": \"{{phase}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Recovery time by phase\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Without a spare, the next failure leaves a GPU missing.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"active\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"training\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"vacant\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"missing\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 0\n      },\n      \"id\": 3,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (state) (everstep_slots{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{state}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"GPUs\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Failures in the selected time range. Replace a GPU that stays at the top.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"instance\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Agent's address\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"device\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"GPU\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 110\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"Value\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Failures\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 90\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"none\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"id\": 4,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sort_desc(topk(10, round(sum by (instance, device) (increase(everstep_device_failures_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[$__range]))) > 0))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"GPUs with the most failures\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"GPUs with the most failures\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"instance\",\n                \"device\",\n                \"Value\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"Value\": 2,\n              \"device\": 1,\n              \"instance\": 0\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A GPU's compute time relative to its peers. Above 110%, the others wait for it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"device\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"GPU\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"Value\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Compute time\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 130\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"percentunit\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 8\n      },\n      \"id\": 5,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sort_desc(max by (device) (everstep_device_slowness_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"Slowest GPUs\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Slowest GPUs\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"device\",\n                \"Value\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"Value\": 1,\n              \"device\": 0\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Counts of the last hour. everstep status -v gives the iterations.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 8\n      },\n      \"id\": 6,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"round(sum by (job) (increase(everstep:loss_spikes_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"loss spikes\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"round(sum by (job) (increase(everstep:rollbacks_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"rollbacks\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"round(sum by (job) (increase(everstep:batches_skipped_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"batches skipped\",\n          \"refId\": \"C\"\n        },\n        {\n          \"expr\": \"round(sum by (job) (increase(everstep:updates_skipped_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"updates skipped\",\n          \"refId\": \"D\"\n        }\n      ],\n      \"title\": \"Loss spikes and NaNs\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Counts of the last hour. everstep status gives the GPU and the iterations.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 16\n      },\n      \"id\": 7,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"round(sum by (job) (increase(everstep:transient_errors_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"transient errors\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"round(sum by (job) (increase(everstep:proofs_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"proofs\",\n          \"refId\": \"B\"\n        },\n        {\n          \"expr\": \"round(sum by (job) (increase(everstep:gpus_proven_faulty_total{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1h])))\",\n          \"legendFormat\": \"gpus proven faulty\",\n          \"refId\": \"C\"\n        }\n      ],\n      \"title\": \"Wrong results\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The norm before clipping. It often rises before a loss spike.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 16,\n        \"x\": 8,\n        \"y\": 16\n      },\n      \"id\": 8,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_gradient_norm{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"gradient norm\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Gradient norm\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\"}, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": false,\n        \"label\": \"job\",\n        \"multi\": false,\n        \"name\": \"job\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\", cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"utc\",\n  \"title\": \"everstep: failures\",\n  \"uid\": \"everstep-failures\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-fleet
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-fleet.json: "{\n  \"annotations\": {},\n  \"description\": \"The state, incidents and efficiency of every job.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"dashboards\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Whether the job trains. A degraded job does, but with GPUs missing.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"job\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Job\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 150\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"Value\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Trains\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 130\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"none\"\n              },\n              {\n                \"id\": \"mappings\",\n                \"value\": [\n                  {\n                    \"options\": {\n                      \"-1\": {\n                        \"color\": \"red\",\n                        \"text\": \"Unknown\"\n                      },\n                      \"0\": {\n                        \"color\": \"orange\",\n                        \"text\": \"No\"\n                      },\n                      \"1\": {\n                        \"color\": \"green\",\n                        \"text\": \"Yes\"\n                      }\n                    },\n                    \"type\": \"value\"\n                  }\n                ]\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"color-background\"\n                }\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"condition\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Condition\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"id\": 1,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, condition) (everstep_training{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} or on (job) label_replace(0 * everstep_waiting_for_agents{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}, \\\"condition\\\", \\\"not started\\\", \\\"\\\", \\\"\\\") or on (job) label_replace(0 * max by (job, phase) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", phase=~\\\"completed|saved|interrupted|halted|failed|resume_to_disambiguate|failed_on_result_validation\\\"}[1d]) == 1), \\\"condition\\\", \\\"$1\\\", \\\"phase\\\", \\\"(.*)\\\") or on (job) label_replace(-max by (job) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1d])), \\\"condition\\\", \\\"no metrics\\\", \\\"\\\", \\\"\\\"))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"Training\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Training\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"job\",\n                \"Value\",\n                \"condition\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"Value\": 1,\n              \"condition\": 2,\n              \"job\": 0\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The action that everstep status advises. docs/runbook.md has more.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"job\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Job\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 150\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"urgency\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Action\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 130\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"none\"\n              },\n              {\n                \"id\": \"mappings\",\n                \"value\": [\n                  {\n                    \"options\": {\n                      \"none\": {\n                        \"color\": \"green\",\n                        \"text\": \"None needed\"\n                      },\n                      \"now\": {\n                        \"color\": \"red\",\n                        \"text\": \"Needed now\"\n                      },\n                      \"soon\": {\n                        \"color\": \"orange\",\n                        \"text\": \"Needed soon\"\n                      },\n                      \"unknown\": {\n                        \"color\": \"red\",\n                        \"text\": \"Unknown\"\n                      }\n                    },\n                    \"type\": \"value\"\n                  }\n                ]\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"color-background\"\n                }\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"advice\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Advice\"\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"auto\",\n                  \"wrapText\": true\n                }\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 16,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"id\": 2,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, urgency, advice) (everstep_attention{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} or on (job) label_replace(label_replace(everstep_waiting_for_agents{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", problem!=\\\"\\\"}, \\\"advice\\\", \\\"$1\\\", \\\"problem\\\", \\\"(?s)(.*)\\\"), \\\"urgency\\\", \\\"now\\\", \\\"\\\", \\\"\\\") or on (job) (everstep:attention{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} and on (job) max by (job, phase) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", phase=~\\\"completed|saved|interrupted|halted|failed|resume_to_disambiguate|failed_on_result_validation\\\"}[1d]) == 1)) or on (job) label_replace(label_replace((max by (job) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1d])) unless on (job) everstep_phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}), \\\"urgency\\\", \\\"unknown\\\", \\\"\\\", \\\"\\\"), \\\"advice\\\", \\\"Prometheus gets no metrics from the job. Run `everstep status`.\\\", \\\"\\\", \\\"\\\"))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"What to do\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"What to do\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"job\",\n                \"urgency\",\n                \"advice\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"advice\": 2,\n              \"job\": 0,\n              \"urgency\": 1\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The last eight incidents of a job, newest first. everstep report has all of them.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"job\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Job\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 150\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"Value\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"When\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 140\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"dateTimeFromNow\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"host\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Host\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 180\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"gpu\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"GPU\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 110\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"iteration\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Iteration\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 90\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"line\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Cause, response and cost\"\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"auto\",\n                  \"wrapText\": true\n                }\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"id\": 3,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sort_desc(1000 * max by (job, host, gpu, iteration, line) (everstep:incident_timestamp_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"Incidents\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Incidents\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"job\",\n                \"Value\",\n                \"host\",\n                \"gpu\",\n                \"iteration\",\n                \"line\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"Value\": 1,\n              \"gpu\": 3,\n              \"host\": 2,\n              \"iteration\": 4,\n              \"job\": 0,\n              \"line\": 5\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The time that the iterations of the last hour would have taken at full speed, as a fraction of that hour, or of a younger job's life.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 16\n      },\n      \"id\": 4,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_goodput_last_hour_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Goodput, last hour\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The GPU count includes lost GPUs but not spares, so a failure lowers this rate.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 16\n      },\n      \"id\": 5,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_flops_per_second_per_gpu{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) / 1e12\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"TFLOP/s per GPU\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The mean time without training per recovery.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 16\n      },\n      \"id\": 6,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"everstep:mttr_seconds:1d{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}\",\n          \"legendFormat\": \"{{job}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Mean time to recover, last day\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\"}, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"job\",\n        \"multi\": true,\n        \"name\": \"job\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\", cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"utc\",\n  \"title\": \"everstep: all jobs\",\n  \"uid\": \"everstep-fleet\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-job
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-job.json: "{\n  \"annotations\": {},\n  \"description\": \"Whether a job trains, how fast, what has failed, and what to do.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"dashboards\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Whether the job trains. A degraded job does, but with GPUs missing.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"Value\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Trains\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 130\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"none\"\n              },\n              {\n                \"id\": \"mappings\",\n                \"value\": [\n                  {\n                    \"options\": {\n                      \"-1\": {\n                        \"color\": \"red\",\n                        \"text\": \"Unknown\"\n                      },\n                      \"0\": {\n                        \"color\": \"orange\",\n                        \"text\": \"No\"\n                      },\n                      \"1\": {\n                        \"color\": \"green\",\n                        \"text\": \"Yes\"\n                      }\n                    },\n                    \"type\": \"value\"\n                  }\n                ]\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"color-background\"\n                }\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"condition\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Condition\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 5,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"id\": 1,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, condition) (everstep_training{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} or on (job) label_replace(0 * everstep_waiting_for_agents{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}, \\\"condition\\\", \\\"not started\\\", \\\"\\\", \\\"\\\") or on (job) label_replace(0 * max by (job, phase) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", phase=~\\\"completed|saved|interrupted|halted|failed|resume_to_disambiguate|failed_on_result_validation\\\"}[1d]) == 1), \\\"condition\\\", \\\"$1\\\", \\\"phase\\\", \\\"(.*)\\\") or on (job) label_replace(-max by (job) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1d])), \\\"condition\\\", \\\"no metrics\\\", \\\"\\\", \\\"\\\"))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"Training\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Training\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"Value\",\n                \"condition\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"Value\": 0,\n              \"condition\": 1\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The action that everstep status advises. docs/runbook.md has more.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"urgency\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Action\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 130\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"none\"\n              },\n              {\n                \"id\": \"mappings\",\n                \"value\": [\n                  {\n                    \"options\": {\n                      \"none\": {\n                        \"color\": \"green\",\n                        \"text\": \"None needed\"\n                      },\n                      \"now\": {\n                        \"color\": \"red\",\n                        \"text\": \"Needed now\"\n                      },\n                      \"soon\": {\n                        \"color\": \"orange\",\n                        \"text\": \"Needed soon\"\n                      },\n                      \"unknown\": {\n                        \"color\": \"red\",\n                        \"text\": \"Unknown\"\n                      }\n                    },\n                    \"type\": \"value\"\n                  }\n                ]\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"color-background\"\n                }\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"advice\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Advice\"\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"auto\",\n                  \"wrapText\": true\n                }\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 5,\n        \"w\": 16,\n        \"x\": 8,\n        \"y\": 0\n      },\n      \"id\": 2,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job, urgency, advice) (everstep_attention{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} or on (job) label_replace(label_replace(everstep_waiting_for_agents{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", problem!=\\\"\\\"}, \\\"advice\\\", \\\"$1\\\", \\\"problem\\\", \\\"(?s)(.*)\\\"), \\\"urgency\\\", \\\"now\\\", \\\"\\\", \\\"\\\") or on (job) (everstep:attention{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"} and on (job) max by (job, phase) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", phase=~\\\"completed|saved|interrupted|halted|failed|resume_to_disambiguate|failed_on_result_validation\\\"}[1d]) == 1)) or on (job) label_replace(label_replace((max by (job) (last_over_time(everstep:phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}[1d])) unless on (job) everstep_phase{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}), \\\"urgency\\\", \\\"unknown\\\", \\\"\\\", \\\"\\\"), \\\"advice\\\", \\\"Prometheus gets no metrics from the job. Run `everstep status`.\\\", \\\"\\\", \\\"\\\"))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"What to do\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"What to do\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"urgency\",\n                \"advice\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"advice\": 1,\n              \"urgency\": 0\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The last finished iteration, numbered as in Megatron's log.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 3,\n        \"w\": 4,\n        \"x\": 0,\n        \"y\": 5\n      },\n      \"id\": 3,\n      \"options\": {\n        \"colorMode\": \"none\",\n        \"graphMode\": \"area\",\n        \"justifyMode\": \"auto\",\n        \"orientation\": \"auto\",\n        \"percentChangeColorMode\": \"standard\",\n        \"reduceOptions\": {\n          \"calcs\": [\n            \"lastNotNull\"\n          ]\n        },\n        \"showPercentChange\": false,\n        \"textMode\": \"auto\",\n        \"wideLayout\": true\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"(max by (job) (everstep_trained_step{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) >= 0) + 1\",\n          \"instant\": true,\n          \"legendFormat\": \"Iteration\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Iteration\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"Many iteration times mean a start, a recovery, a save, a validation or a hang.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 3,\n        \"w\": 4,\n        \"x\": 4,\n        \"y\": 5\n      },\n      \"id\": 4,\n      \"options\": {\n        \"colorMode\": \"none\",\n        \"graphMode\": \"area\",\n        \"justifyMode\": \"auto\",\n        \"orientation\": \"auto\",\n        \"percentChangeColorMode\": \"standard\",\n        \"reduceOptions\": {\n          \"calcs\": [\n            \"lastNotNull\"\n          ]\n        },\n        \"showPercentChange\": false,\n        \"textMode\": \"auto\",\n        \"wideLayout\": true\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"time() - max by (job) (everstep_trained_timestamp_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"Since the last iteration\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Since the last iteration\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The time that the iterations of the last hour would have taken at full speed, as a fraction of that hour, or of a younger job's life.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 3,\n        \"w\": 4,\n        \"x\": 8,\n        \"y\": 5\n      },\n      \"id\": 5,\n      \"options\": {\n        \"colorMode\": \"none\",\n        \"graphMode\": \"area\",\n        \"justifyMode\": \"auto\",\n        \"orientation\": \"auto\",\n        \"percentChangeColorMode\": \"standard\",\n        \"reduceOptions\": {\n          \"calcs\": [\n            \"lastNotNull\"\n          ]\n        },\n        \"showPercentChange\": false,\n        \"textMode\": \"auto\",\n        \"wideLayout\": true\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_goodput_last_hour_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"Goodput, last hour\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Goodput, last hour\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The GPUs that the job trains without, including the healthy ones of dropped replicas.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 3,\n        \"w\": 4,\n        \"x\": 12,\n        \"y\": 5\n      },\n      \"id\": 6,\n      \"options\": {\n        \"colorMode\": \"none\",\n        \"graphMode\": \"area\",\n        \"justifyMode\": \"auto\",\n        \"orientation\": \"auto\",\n        \"percentChangeColorMode\": \"standard\",\n        \"reduceOptions\": {\n          \"calcs\": [\n            \"lastNotNull\"\n          ]\n        },\n        \"showPercentChange\": false,\n        \"textMode\": \"auto\",\n        \"wideLayout\": true\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_slots{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", state=\\\"vacant\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"GPUs missing\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"GPUs missing\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A failure repeats about this much training. Some minutes are normal.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 3,\n        \"w\": 4,\n        \"x\": 16,\n        \"y\": 5\n      },\n      \"id\": 7,\n      \"options\": {\n        \"colorMode\": \"none\",\n        \"graphMode\": \"area\",\n        \"justifyMode\": \"auto\",\n        \"orientation\": \"auto\",\n        \"percentChangeColorMode\": \"standard\",\n        \"reduceOptions\": {\n          \"calcs\": [\n            \"lastNotNull\"\n          ]\n        },\n        \"showPercentChange\": false,\n        \"textMode\": \"auto\",\n        \"wideLayout\": true\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_age_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"Snapshot age\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Snapshot age\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"If all processes are killed, the job repeats this much training. Until the first save, the age counts from the job's start.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 3,\n        \"w\": 4,\n        \"x\": 20,\n        \"y\": 5\n      },\n      \"id\": 8,\n      \"options\": {\n        \"colorMode\": \"none\",\n        \"graphMode\": \"area\",\n        \"justifyMode\": \"auto\",\n        \"orientation\": \"auto\",\n        \"percentChangeColorMode\": \"standard\",\n        \"reduceOptions\": {\n          \"calcs\": [\n            \"lastNotNull\"\n          ]\n        },\n        \"showPercentChange\": false,\n        \"textMode\": \"auto\",\n        \"wideLayout\": true\n      },\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_checkpoint_age_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\", tier=\\\"shared\\\"})\",\n          \"instant\": true,\n          \"legendFormat\": \"Checkpoint age\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Checkpoint age\",\n      \"transparent\": false,\n      \"type\": \"stat\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The last eight incidents of a job, newest first. everstep report has all of them.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"noValue\": \"None\",\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"Value\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"When\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 140\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"dateTimeFromNow\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"host\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Host\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 180\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"gpu\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"GPU\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 110\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"iteration\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Iteration\"\n              },\n              {\n                \"id\": \"custom.width\",\n                \"value\": 90\n              },\n              {\n                \"id\": \"unit\",\n                \"value\": \"string\"\n              }\n            ]\n          },\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"line\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"displayName\",\n                \"value\": \"Cause, response and cost\"\n              },\n              {\n                \"id\": \"custom.cellOptions\",\n                \"value\": {\n                  \"type\": \"auto\",\n                  \"wrapText\": true\n                }\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 24,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"id\": 9,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"sort_desc(1000 * max by (job, host, gpu, iteration, line) (everstep:incident_timestamp_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}))\",\n          \"format\": \"table\",\n          \"instant\": true,\n          \"legendFormat\": \"Incidents\",\n          \"range\": false,\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Incidents\",\n      \"transformations\": [\n        {\n          \"id\": \"filterFieldsByName\",\n          \"options\": {\n            \"include\": {\n              \"names\": [\n                \"Value\",\n                \"host\",\n                \"gpu\",\n                \"iteration\",\n                \"line\"\n              ]\n            }\n          }\n        },\n        {\n          \"id\": \"organize\",\n          \"options\": {\n            \"indexByName\": {\n              \"Value\": 0,\n              \"gpu\": 2,\n              \"host\": 1,\n              \"iteration\": 3,\n              \"line\": 4\n            }\n          }\n        }\n      ],\n      \"transparent\": false,\n      \"type\": \"table\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A peak is usually a save or a validation, and a gap is a recovery. If the time stays above that at full speed, GPUs are missing or slow, or data is late.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"s\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 0,\n        \"y\": 16\n      },\n      \"id\": 10,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_trained_step_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) and max by (job) (everstep_training{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) == 1\",\n          \"legendFormat\": \"latest\",\n          \"refId\": \"A\"\n        },\n        {\n          \"expr\": \"max by (job) (everstep_full_speed_step_seconds{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) > 0\",\n          \"legendFormat\": \"at full speed\",\n          \"refId\": \"B\"\n        }\n      ],\n      \"title\": \"Iteration time\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The rate of the last 50 committed iterations, without saves and validation.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"short\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 8,\n        \"y\": 16\n      },\n      \"id\": 11,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_tokens_per_second{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"}) * max by (job) (everstep_training{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"tokens/s\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Tokens per second\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A gap while the job trains means that the loss was NaN or infinite.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": [\n          {\n            \"matcher\": {\n              \"id\": \"byName\",\n              \"options\": \"loss\"\n            },\n            \"properties\": [\n              {\n                \"id\": \"custom.axisSoftMin\"\n              }\n            ]\n          }\n        ]\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 8,\n        \"x\": 16,\n        \"y\": 16\n      },\n      \"id\": 12,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_trained_loss{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"loss\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Loss\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\"}, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": false,\n        \"label\": \"job\",\n        \"multi\": false,\n        \"name\": \"job\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\", cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"utc\",\n  \"title\": \"everstep: overview\",\n  \"uid\": \"everstep-job\"\n}\n"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: run1-everstep-snapshots
  labels:
    helm.sh/chart: everstep-0.11.0
    app.kubernetes.io/version: "0.11.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: everstep
    app.kubernetes.io/instance: run1
    app.kubernetes.io/component: monitoring
    grafana_dashboard: "1"
    release: prometheus
data:
  everstep-snapshots.json: "{\n  \"annotations\": {},\n  \"description\": \"How well a job is protected, and what its snapshots cost.\",\n  \"editable\": true,\n  \"fiscalYearStartMonth\": 0,\n  \"graphTooltip\": 1,\n  \"links\": [\n    {\n      \"asDropdown\": true,\n      \"icon\": \"\",\n      \"includeVars\": true,\n      \"keepTime\": true,\n      \"tags\": [\n        \"everstep\"\n      ],\n      \"targetBlank\": false,\n      \"title\": \"everstep\",\n      \"tooltip\": \"\",\n      \"type\": \"dashboards\"\n    }\n  ],\n  \"panels\": [\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"From 1 (restarts) to 4 (reduced TP). everstep status -v says why it is not higher.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 0\n      },\n      \"id\": 1,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (level) (everstep_protection_level{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"{{level}}\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Level of protection\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"The nodes that hold each snapshot. At 1, a lost node sends the job back to its last checkpoint. At 0, any failure does.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 12,\n        \"y\": 0\n      },\n      \"id\": 2,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_copies{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"copies\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Snapshot copies\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"What snapshots add to the iteration time. megatron.max_snapshot_overhead limits it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"percentunit\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 0,\n        \"y\": 8\n      },\n      \"id\": 3,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_overhead_ratio{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"cost\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Snapshot cost\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    },\n    {\n      \"datasource\": {\n        \"type\": \"prometheus\",\n        \"uid\": \"${source}\"\n      },\n      \"description\": \"A failure repeats up to about this many. everstep status -v says what decides it.\",\n      \"fieldConfig\": {\n        \"defaults\": {\n          \"custom\": {\n            \"axisSoftMin\": 0\n          },\n          \"unit\": \"none\"\n        },\n        \"overrides\": []\n      },\n      \"gridPos\": {\n        \"h\": 8,\n        \"w\": 12,\n        \"x\": 12,\n        \"y\": 8\n      },\n      \"id\": 4,\n      \"repeatDirection\": \"h\",\n      \"targets\": [\n        {\n          \"expr\": \"max by (job) (everstep_snapshot_interval_steps{cluster=~\\\"$cluster\\\", job=~\\\"$job\\\"})\",\n          \"legendFormat\": \"iterations\",\n          \"refId\": \"A\"\n        }\n      ],\n      \"title\": \"Iterations between snapshots\",\n      \"transparent\": false,\n      \"type\": \"timeseries\"\n    }\n  ],\n  \"refresh\": \"30s\",\n  \"schemaVersion\": 41,\n  \"tags\": [\n    \"everstep\"\n  ],\n  \"templating\": {\n    \"list\": [\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"includeAll\": false,\n        \"label\": \"data source\",\n        \"multi\": false,\n        \"name\": \"source\",\n        \"query\": \"prometheus\",\n        \"skipUrlSync\": false,\n        \"type\": \"datasource\"\n      },\n      {\n        \"allValue\": \".*\",\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": true,\n        \"label\": \"cluster\",\n        \"multi\": true,\n        \"name\": \"cluster\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\"}, cluster)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      },\n      {\n        \"allowCustomValue\": true,\n        \"auto\": false,\n        \"auto_count\": 30,\n        \"auto_min\": \"10s\",\n        \"datasource\": {\n          \"type\": \"prometheus\",\n          \"uid\": \"${source}\"\n        },\n        \"includeAll\": false,\n        \"label\": \"job\",\n        \"multi\": false,\n        \"name\": \"job\",\n        \"query\": \"label_values({__name__=~\\\"everstep_leader|everstep_waiting_for_agents|everstep:attention\\\", cluster=~\\\"$cluster\\\"}, job)\",\n        \"refresh\": 2,\n        \"skipUrlSync\": false,\n        \"sort\": 1,\n        \"type\": \"query\"\n      }\n    ]\n  },\n  \"time\": {\n    \"from\": \"now-6h\",\n    \"to\": \"now\"\n  },\n  \"timezone\": \"utc\",\n  \"title\": \"everstep: snapshots\",\n  \"uid\": \"everstep-snapshots\"\n}\n"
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
  - {apiGroups: [""], resources: [pods], verbs: [list]}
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
        secretName: etcd-client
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
  name: run1-upgrade-3d17e815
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
        checksum/job: 091c9e067432f506bda5d21c72076b02cde03d8a700743d8d70f2d5f632ab713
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
        - --checksum=eff8d92a3bca19e0c7c748c1fe405f4eb6d462a933321219ced370b5045a1446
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
        - name: EVERSTEP_KUBE_GPU_RESOURCE
          value: nvidia.com/gpu
        - name: HOME
          value: /tmp
        - name: EVERSTEP_JOIN
          value: "1"
        - name: EVERSTEP_IMAGE
          value: registry.example.com/megatron:1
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
          secretName: etcd-client
      - name: run
        persistentVolumeClaim:
          claimName: team-data
