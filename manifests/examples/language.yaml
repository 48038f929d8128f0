# A transformer of 51 MB that learns the text of Python's standard library.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: language
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: Synchronous
  workers:
    replicas: 2
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.language]
