apiVersion: v2
name: dmiod
description: Replicated PersistentVolumes on the local storage of the nodes
type: application
version: 1.0.0-rc.3
appVersion: 1.0.0-rc.3
