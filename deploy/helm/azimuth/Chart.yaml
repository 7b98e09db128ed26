apiVersion: v2
name: azimuth
description: A Redis-compatible database that loses no acknowledged write when a whole zone fails
type: application
version: 0.8.0-dev0
appVersion: 0.8.0.dev0
kubeVersion: ">=1.28.0-0"
keywords: [database, redis, valkey, raft]
