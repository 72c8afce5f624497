apiVersion: v2
name: flotilla
description: A WebRTC media server cluster for LiveKit's SDKs
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.25.0-0"
