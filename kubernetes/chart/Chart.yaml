apiVersion: v2
name: dmiod
description: Replicated PersistentVolumes on the local storage of the nodes
type: application
version: 0.1.0
appVersion: 0.1.0
