apiVersion: v2
name: felix
description: Felix brokers and one control-plane instance
version: 0.1.1
appVersion: 0.1.1
