apiVersion: v2
name: shardraft
description: A Raft-replicated, sharded key-value store with a tree of read replicas.
version: 0.12.0
appVersion: 0.12.0
kubeVersion: ">=1.31.0-0"
