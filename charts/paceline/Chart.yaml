apiVersion: v2
name: paceline
description: Train one PyTorch model on many machines, and see which worker slows it down.
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.30.0-0"
keywords: [pytorch, training, operator, parameter-server]
