# Handwritten digits: each worker makes 10 steps of its own, then an update merges what these changed.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-local-steps
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: LocalSteps
    localSteps:
      steps: 10
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.1.0
            command: [python, -m, paceline.examples.digits]
