apiVersion: v2
name: everstep
description: Fault-tolerant multi-node Megatron pretraining
type: application
version: 0.11.0
appVersion: "0.11.0"
# Kubernetes 1.28 and later are supported. Older versions lack Indexed Jobs with per-index limits,
# and are allowed only for the tests.
kubeVersion: ">=1.20.0-0"
keywords: [pretraining, fault-tolerance, megatron]
