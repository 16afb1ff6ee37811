apiVersion: v2
name: felix
description: Felix brokers and their replicated control plane
version: 0.1.3
appVersion: 0.1.3
