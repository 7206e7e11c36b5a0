apiVersion: v2
name: everstep
description: Pretraining that keeps stepping through failures, on many nodes
type: application
version: 0.4.0
appVersion: "0.4.0"
# Supported from 1.28 on. Older servers lack Indexed Jobs with limits per index, and are only tested.
kubeVersion: ">=1.20.0-0"
keywords: [pretraining, fault-tolerance, megatron]
