# For Kubeflow Trainer 2, which gives each pod the variables PET_*. trainjob.yaml uses it.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: everstep
  labels: {trainer.kubeflow.org/framework: everstep}
spec:
  mlPolicy: {numNodes: 1, torch: {}}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              # A pod that ends is replaced alone, and the others train on.
              backoffLimit: 1000000
              podReplacementPolicy: Failed
              podFailurePolicy:
                rules:
                  - action: Ignore
                    onPodConditions: [{type: DisruptionTarget, status: "True"}]
                  # Refused, halted, failed, wrong results: another start would end the same way.
                  - action: FailJob
                    onExitCodes: {containerName: node, operator: In, values: [2, 3, 4, 17]}
              template:
                spec:
                  restartPolicy: Never
                  # For a drain or, when all pods are ended as by Kueue, a save.
                  terminationGracePeriodSeconds: 150
                  automountServiceAccountToken: false
                  securityContext: {runAsNonRoot: true, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
                  containers:
                    - name: node
                      image: everstep:0.4.0-cuda # yours; see docs/kubernetes.md
                      command:
                        - everstep
                        - agent
                        - --torchrun
                        - --run-dir=/shared/runs/$(NAME)
                        - --set=health.drain_timeout_seconds=120
                        # Some pods wait long for their image.
                        - --set=health.spawn_timeout_seconds=900
                      args: [/shared/job.yaml]
                      env:
                        - name: NAME
                          valueFrom:
                            fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}
                        - name: EVERSTEP_HOST
                          valueFrom:
                            fieldRef: {fieldPath: status.podIP}
                      volumeMounts:
                        - {name: shared, mountPath: /shared}
                        - {name: shared-memory, mountPath: /dev/shm}
                  volumes:
                    # ReadWriteMany, with the job's file and data.
                    - name: shared
                      persistentVolumeClaim: {claimName: everstep}
                    - name: shared-memory
                      emptyDir: {medium: Memory}
