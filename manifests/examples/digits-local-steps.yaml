# Handwritten digits: each worker runs 10 local steps, then an update merges the workers' changes.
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
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits]
