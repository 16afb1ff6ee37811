apiVersion: v2
name: felix
description: Felix brokers and their replicated control plane
version: 0.2.0
appVersion: 0.2.0
