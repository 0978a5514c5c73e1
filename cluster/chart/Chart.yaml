apiVersion: v2
name: lockring
description: A distributed lock service with fencing tokens
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">= 1.28.0-0"
