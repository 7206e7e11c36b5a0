# A job on the runtime of runtime.yaml. For Kueue, add the label kueue.x-k8s.io/queue-name.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: run1
spec:
  runtimeRef: {name: everstep}
  trainer:
    args: [/shared/job.yaml]
    numNodes: 4
    resourcesPerNode:
      limits: {nvidia.com/gpu: "8"}
