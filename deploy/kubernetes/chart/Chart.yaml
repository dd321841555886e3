apiVersion: v2
name: stor
description: CSI driver for Stor replicated block storage
type: application
version: 0.6.0
appVersion: "0.6.0"
kubeVersion: ">=1.29.0-0"
