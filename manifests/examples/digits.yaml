# Handwritten digits on 2 parameter servers and 4 workers, updated synchronously.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: Synchronous
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits]
