apiVersion: v2
name: ciphermq
description: A CipherMQ broker with its volume. See docs/operations/kubernetes.md.
type: application
version: 0.1.0
