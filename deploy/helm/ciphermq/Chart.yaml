apiVersion: v2
name: ciphermq
description: A CipherMQ broker with its volume. See docs/operations/containers.md#run-the-broker-in-kubernetes.
type: application
version: 0.1.0
