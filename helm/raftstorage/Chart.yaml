apiVersion: v2
name: raftstorage
description: A ZODB storage replicated with Raft, on three nodes by default
type: application
version: 0.18.0
appVersion: "0.18.0"
# gRPC probes are enabled by default since Kubernetes 1.24.
kubeVersion: ">=1.24.0-0"
keywords: [zodb, raft, database]
